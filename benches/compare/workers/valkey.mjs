// Valkey's side of the libraries' benchmark: node valkey.mjs PORT push|push-many|consume TASKS SECONDS MAX_MESSAGES

import { randomBytes } from "node:crypto";
import { performance } from "node:perf_hooks";
import { argv, stdout } from "node:process";
import { Redis } from "ioredis";

const [LIST_LENGTH, READ_COUNT] = [1000, 100];

const mode = argv[3];
const [port, , tasks, seconds, limit] = argv.slice(2).map(Number);
// Concurrent callers share one connection, and the commands of one turn of the event loop share a write.
const redis = new Redis({ host: "127.0.0.1", port, enableAutoPipelining: mode === "push" && tasks > 1 });
const data = randomBytes(127).toString("hex");
const start = performance.now();
const elapsed = () => (performance.now() - start) / 1000;
const isRunning = () => messages < limit && elapsed() < seconds;
let messages = 0;

/** @returns {Promise<void>} */
async function push() {
  while (isRunning()) {
    messages++;
    await redis.xadd("load", "*", "data", JSON.stringify(data));
  }
}

/** @returns {Promise<void>} */
async function pushMany() {
  while (isRunning()) {
    const [pipeline, length] = [redis.pipeline(), Math.min(LIST_LENGTH, limit - messages)];
    messages += length;
    for (let index = 0; index < length; index++) pipeline.xadd("load", "*", "data", JSON.stringify(data));
    for (const [error] of (await pipeline.exec()) ?? []) if (error) throw error;
  }
}

/** @type {(_: unknown, task: number) => Promise<void>} */
async function consume(_, task) {
  while (isRunning()) {
    const reply = await redis.xreadgroup("GROUP", "load", `task-${task}`, "COUNT", READ_COUNT, "STREAMS", "load", ">");
    const entries = /** @type {[string, [string, string[]][]][] | null} */ (reply)?.[0][1];
    if (!entries?.length) return;
    for (const [, [, payload]] of entries) JSON.parse(payload);
    await redis.xack("load", "load", ...entries.map(([id]) => id));
    messages += entries.length;
  }
}

const task = { push, "push-many": pushMany, consume }[mode];
if (!task) throw new Error(`unknown mode "${mode}"; use push, push-many or consume`);
await Promise.all(Array.from({ length: tasks }, task));
stdout.write(JSON.stringify({ messages, seconds: elapsed() }));
redis.disconnect();
