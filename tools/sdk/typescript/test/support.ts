/** What the tests of this library share. The behaviour common to all libraries is tested in ../../tests. */

import assert from "node:assert/strict";
import { type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Worker, type WorkerOptions } from "comb-worker";
import { Daemon } from "comb-worker/testing";

export async function until(condition: () => unknown): Promise<void> {
  for (const deadline = Date.now() + 60_000; !(await condition()); await setTimeout(20)) {
    assert.ok(Date.now() < deadline, `timed out waiting for ${condition.toString()}`);
  }
}

export function deferred<T>() {
  let resolve!: (value: T | Promise<T>) => void;
  return { promise: new Promise<T>((settle) => (resolve = settle)), resolve };
}

/** A daemon with one message in the queue "orders", and a worker without handlers. */
export async function shop(t: TestContext, options: WorkerOptions = { shutdownTimeoutSeconds: 10 }) {
  const comb = await Daemon.start();
  const lines: string[] = [];
  const write = (line: string) => lines.push(line);
  const worker = new Worker({ url: comb.url, logger: { info: write, warn: write, error: write } }, options);
  t.after(() => {
    worker.stop();
    return comb.close();
  });
  await comb.client.push("orders", { id: "a" });
  const operation = async () => (await comb.operations("orders"))[0];
  const reaches = (state: string) => until(async () => (await operation())?.state === state);
  return { comb, worker, operation, reaches, log: () => lines.join("\n") };
}
