/** Blocks its event loop until the file exists that a message names, and then stops. The argument is the daemon's URL. */

import { existsSync } from "node:fs";
import { Worker } from "comb-worker";

const worker = new Worker(process.argv[2]);
worker.consume<{ release?: string }>("orders", {
  group: "g",
  handler({ data: { release } }) {
    if (!release) return;
    while (!existsSync(release)) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
    worker.stop();
  },
});
worker.run().catch((error: unknown) => {
  console.error(String(error));
  process.exitCode = 1;
});
