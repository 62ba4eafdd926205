// The load of the benchmarks: node load.mjs URL push|push-many|consume|consume-batch|effects TASKS SECONDS MAX_MESSAGES

import { randomBytes } from "node:crypto";
import { performance } from "node:perf_hooks";
import { argv } from "node:process";
import { Worker } from "comb-worker";

const LIST_LENGTH = 1000;

const [url, mode = ""] = argv.slice(2);
const [tasks = 1, seconds = 0, limit = 0] = argv.slice(4).map(Number);
const worker = new Worker(url);
const data = randomBytes(127).toString("hex");
const options = { group: "load", concurrency: tasks };
const start = performance.now();
const elapsed = () => (performance.now() - start) / 1000;
const isRunning = () => messages < limit && elapsed() < seconds;
let messages = 0;

/** @returns {Promise<void>} */
async function push() {
  while (isRunning()) {
    messages++;
    await worker.client.push("load", data);
  }
}

/** @returns {Promise<void>} */
async function pushMany() {
  while (isRunning()) {
    const length = Math.min(LIST_LENGTH, limit - messages);
    messages += length;
    await worker.client.pushMany(Array.from({ length }, () => ({ queue: "load", data })));
  }
}

/** @param {number} count */
function handled(count) {
  messages += count;
  if (!isRunning()) worker.stop();
}

/** @type {(data: unknown, key: string) => string} */
function charge(_data, key) {
  handled(1);
  return key;
}

/** @type {Record<string, () => Promise<unknown>>} */
const modes = {
  push: () => Promise.all(Array.from({ length: tasks }, push)),
  "push-many": () => Promise.all(Array.from({ length: tasks }, pushMany)),
  consume: () => worker.consume("load", { ...options, handler: () => handled(1) }).run(),
  "consume-batch": () => worker.consumeBatch("load", { ...options, handler: (list) => handled(list.length) }).run(),
  effects: () => worker.effect("load", { ...options, handler: charge, lookup: () => null }).run(),
};
const run = modes[mode];
if (!run) throw new Error(`unknown mode "${mode}"; use one of ${Object.keys(modes).join(", ")}`);
await run();
console.log(JSON.stringify({ messages, seconds: elapsed() }));
