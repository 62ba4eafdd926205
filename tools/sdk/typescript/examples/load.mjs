// The load of benches/run.py libraries: node load.mjs URL push|consume TASKS SECONDS MAX_MESSAGES

import { randomBytes } from "node:crypto";
import { performance } from "node:perf_hooks";
import { argv } from "node:process";
import { Worker } from "comb-worker";

const [url, mode, tasks, seconds, limit] = argv.slice(2);
const worker = new Worker(url);
const data = randomBytes(127).toString("hex");
const start = performance.now();
const elapsed = () => (performance.now() - start) / 1000;
const isRunning = () => elapsed() < Number(seconds) && messages < Number(limit);
let messages = 0;

async function push() {
  for (; isRunning(); messages++) await worker.client.push("load", data);
}

function handler() {
  messages++;
  if (!isRunning()) worker.stop();
}

if (mode === "push") await Promise.all(Array.from({ length: Number(tasks) }, push));
else await worker.consume("load", { group: "load", concurrency: Number(tasks), handler }).run();
console.log(JSON.stringify({ messages, seconds: elapsed() }));
