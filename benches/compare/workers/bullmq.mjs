// BullMQ's side of benches/run.py libraries: node bullmq.mjs PORT fill|consume CONCURRENCY JOBS

import { randomBytes } from "node:crypto";
import { performance } from "node:perf_hooks";
import { argv, stdout } from "node:process";
import { Queue, Worker } from "bullmq";

const [port, mode, concurrency, jobs] = argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };
const total = Number(jobs);

/** @returns {Promise<void>} */
async function fill() {
  const queue = new Queue("load", { connection });
  const job = { name: "job", data: randomBytes(127).toString("hex") };
  for (let left = total; left > 0; left -= 1000) await queue.addBulk(Array(Math.min(left, 1000)).fill(job));
  await queue.close();
}

/** @returns {Promise<void>} */
async function consume() {
  const start = performance.now();
  const worker = new Worker("load", async () => {}, { connection, concurrency: Number(concurrency) });
  let messages = 0;
  await new Promise((resolve, reject) => {
    worker.on("completed", () => ++messages === total && resolve(undefined));
    worker.on("error", reject);
  });
  stdout.write(JSON.stringify({ messages, seconds: (performance.now() - start) / 1000 }));
  await worker.close();
}

await (mode === "fill" ? fill() : consume());
