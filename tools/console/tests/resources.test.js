// Disk and memory use in the console.
import assert from "node:assert/strict";
import { test } from "node:test";
import { startDaemon } from "./daemon.js";
import { follow, page, see } from "./user.js";

test("queues show their own size, and consumed data without retention needs attention", async (context) => {
  const own = await startDaemon({ authenticated: false, settings: ["--log-consumed-warning-bytes=1MiB"] });
  context.after(() => own.stop());
  for (let round = 0; round < 4; round++) {
    await own.call("push", { items: [{ queue: "scans", payload: "x".repeat(512 << 10) }] });
    await own.call("push", { items: Array.from({ length: 50 }, () => ({ queue: "orders", payload: 1 })) });
  }
  await own.call("pop/queue/scans?autoAck=true&batch=4");

  await page.goto(`${own.url}/queues?sort=bytes`);
  await see("No retention");
  const rows = await page.locator("tbody tr").allTextContents();
  assert.match(rows[0] ?? "", /^scans.*2(\.0)? MiBNo retention 2(\.0)? MiB$/);
  assert.match(rows[1] ?? "", /^orders.*8\.4 KiB 0 B$/);
  await follow("Overview");
  await page.getByRole("link", { name: /scans keeps 2(\.0)? MiB of consumed messages/ }).click();
  await see("To free them, set completedRetentionSeconds and retentionEnabled");
});
