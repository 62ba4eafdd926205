// Creates keys, timers, locks and streams in the daemon of the importing test file.
import assert from "node:assert/strict";
import { daemon, pop } from "./user.js";

/** @param {string} route @param {object[]} operations */
export const batch = (route, ...operations) => daemon.call(route, { operations });
export const put = (ns = "", key = "", value = key) => ({ op: "put", ns, key, value, forever: true });
export const acquire = (name = "", owner = "") => ({ op: "acquire", name, owner, ttlSeconds: 3600 });

export function schedule(queue = "", timerKey = "", json = JSON.stringify(timerKey)) {
  const payload = Buffer.from(json).toString("base64");
  return { op: "schedule", queue, timerKey, txn: timerKey, delayMs: 3_600_000, payload };
}

/** Registers a stream on a queue and a partition of the same name, with a state entry for each key. */
export async function createStream(name = "", keys = [name]) {
  await daemon.call("push", { items: [{ queue: name, partition: name, payload: 1 }] });
  const [message] = await pop(name, "worker", "batch=1");
  const registered = await daemon.call("/streams/v1/queries", { name, source_queue: name, config_hash: "h1" });
  const cycle = await daemon.call("/streams/v1/cycle", {
    query_id: /"query_id":"(.*?)"/.exec(registered)?.[1],
    partition_id: message?.partitionId,
    consumer_group: "worker",
    state_ops: keys.map((key) => ({ type: "upsert", key, value: key })),
    ack: { transactionId: message?.transactionId, leaseId: message?.leaseId, status: "completed", count: 1 },
  });
  assert.match(cycle, /"success":true/);
}
