/** The relay's deadline for a connection to its database. */

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { test } from "node:test";
import { Relay } from "comb-worker/outbox";
import { shop } from "./support.js";

test("the deadline doubles while connections get no answer, up to 30 seconds", async (t) => {
  const { worker } = await shop(t);
  let elapsed = 0;
  const clock = process.hrtime;
  t.mock.method(process, "hrtime", () => {
    const [seconds, nanoseconds] = clock();
    return [seconds + elapsed / 1000, nanoseconds];
  });
  const deadlines: number[] = [];
  const options = { connectionTimeoutMillis: 0 };
  const query = () => {
    elapsed += options.connectionTimeoutMillis;
    if (deadlines.push(options.connectionTimeoutMillis) === 4) relay.stop();
    return Promise.reject(new Error("timeout exceeded when trying to connect"));
  };
  const pool = Object.assign(new EventEmitter(), { totalCount: 0, options, query });
  const relay = new Relay(pool, { client: worker.client });
  await relay.run({ processSignals: false });
  assert.deepEqual(deadlines, [10_000, 20_000, 30_000, 30_000]);
});
