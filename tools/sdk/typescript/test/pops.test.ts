/** The size of pops, and the number of acks. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { type Message, type Worker } from "comb-worker";
import type * as Sizing from "../dist/sizing.js";
import { deferred, shop, until } from "./support.js";

// The package does not export this module.
const { PopSize } = (await import(new URL("../../dist/sizing.js", import.meta.url).href)) as typeof Sizing;

/** For tests that compute for a second, which can take a minute beside the other suites. */
const PATIENT = { timeoutSeconds: 120 };

/** A backlog of numbers in the queue "jobs". `sizes` returns how many of the seen messages each pop had. */
async function backlog(t: TestContext, length: number, partition: (index: number) => string = () => "one") {
  const { comb, worker, log } = await shop(t);
  await comb.client.pushMany(
    Array.from({ length }, (_, data) => ({ queue: "jobs", data, partition: partition(data) })),
  );
  const seen: Message<number>[] = [];
  const see = (message: Message) => String(seen.push(message as Message<number>) + 1000);
  const sizes = () =>
    [...new Set(seen.map(({ leaseId }) => leaseId))].map((id) => seen.filter(({ leaseId }) => leaseId === id).length);
  return { comb, worker, log, seen, see, sizes };
}

/** Makes every handler count as fast, even on a busy machine. */
function ignoreDurations(t: TestContext): void {
  const record = Reflect.get(PopSize.prototype, "record");
  t.mock.method(
    PopSize.prototype,
    "record",
    function (this: Sizing.PopSize, completed: number, _: number, width: number) {
      record.call(this, completed, 0, width);
    },
  );
}

/** Collects the acks that the worker's own thread sends. */
function acksOf(t: TestContext, worker: Worker): unknown[] {
  type Exchange = (url: string, request: { body?: string }, signal?: AbortSignal) => unknown;
  const { connections } = (worker.client as unknown as { transport: { connections: { exchange: Exchange } } })
    .transport;
  const [acks, exchange] = [[] as unknown[], connections.exchange.bind(connections)];
  t.mock.method(connections, "exchange", (url: string, request: { body?: string }, signal?: AbortSignal) => {
    acks.push(...((JSON.parse(request.body ?? "{}") as { acknowledgments?: unknown[] }).acknowledgments ?? []));
    return exchange(url, request, signal);
  });
  return acks;
}

test("the pops of a fast handler grow from 10 to 200, and each needs one ack", async (t) => {
  const { comb, worker, seen, see, sizes } = await backlog(t, 3000);
  const acks = acksOf(t, worker);
  ignoreDurations(t);
  await comb.runUntilIdle(worker.consume("jobs", { handler: see }));
  assert.deepEqual([sizes()[0], Math.max(...sizes())], [10, 200]);
  assert.ok(acks.length > 0 && acks.length <= sizes().length, `${acks.length} acks`);
  assert.deepEqual(
    seen.map(({ data }) => data),
    [...Array(3000).keys()],
  );
});

test("the option batch is a fixed maximum", async (t) => {
  const { comb, worker, see, sizes } = await backlog(t, 100);
  await comb.runUntilIdle(worker.consume("jobs", { batch: 10, handler: see }));
  assert.deepEqual(sizes(), Array(10).fill(10));
});

for (const attempt of ["required", "optional"]) {
  test(`the pops of an effect grow only if attempts are required: ${attempt}`, async (t) => {
    const isSpread = attempt === "required";
    const { comb, worker, see, sizes } = await backlog(t, isSpread ? 400 : 40, (index) => String(isSpread && index));
    ignoreDurations(t);
    worker.effect("jobs", {
      group: "g",
      concurrency: 50,
      contract: { attempt },
      handler: (_, __, call) => see(call.message),
    });
    await comb.runUntilIdle(worker);
    assert.equal(Math.max(...sizes()) > 10, attempt === "required");
  });
}

test("a handler that turns slow returns the rest of its large pop, and then takes 10", async (t) => {
  const { comb, worker } = await backlog(t, 2000);
  await comb.client.request("POST", "/api/v1/configure", { queue: "jobs", options: { maxDeliveries: 1 } });
  const leases = new Map<string, number>();
  const slow: string[] = [];
  const handled: number[] = [];
  async function handler({ data, leaseId }: Message<number>) {
    handled.push(data);
    leases.set(leaseId, (leases.get(leaseId) ?? 0) + 1);
    // The first message after a full pop, and the first of the next pop.
    const follows = [...leases.values()].at(-2) === 200 || slow.length === 1;
    if (slow.length < 2 && follows && slow.push(leaseId)) await setTimeout(1100);
  }
  await comb.runUntilIdle(worker.consume("jobs", { concurrency: 1, handler }));
  assert.deepEqual(
    slow.map((id) => leases.get(id)),
    [1, 10],
  );
  assert.deepEqual(handled, [...Array(2000).keys()]);
});

test("a handler that hangs in a large pop does not stop the small pops of other partitions", async (t) => {
  const { comb, worker } = await backlog(t, 1500);
  const [hanging, passed] = [deferred<void>(), deferred<void>()];
  const push = (data: number) => comb.client.push("jobs", data, { partition: "other" });
  async function handler({ data }: Message<number>) {
    if (data === 1000) await Promise.all([push(-1), hanging.promise]);
    if (data === -1) await setTimeout(300).then(() => push(-2));
    if (data === -2) passed.resolve();
  }
  void passed.promise.then(hanging.resolve);
  await comb.runUntilIdle(worker.consume("jobs", { concurrency: 2, handler }));
  assert.deepEqual(await comb.deadLetters("jobs"), []);
});

test("a handler that blocks does not delay the ack of one that started with it", async (t) => {
  const { comb, worker } = await backlog(t, 2, String);
  const url = `${comb.url}/api/v1/resources/queues/jobs/depth`;
  const program = `while ((await (await fetch("${url}")).json()).pending > 1) await new Promise((r) => setTimeout(r, 50));`;
  const block = () => execFileSync(process.execPath, ["--input-type=module", "-e", program], { timeout: 50_000 });
  let calls = 0;
  await comb.runUntilIdle(worker.consume("jobs", { handler: () => ++calls === 2 && block() }), PATIENT);
  assert.equal(calls, 2);
});

test("messages with the same transaction id are all acknowledged", async (t) => {
  const { comb, worker, seen, see } = await backlog(t, 0);
  await comb.client.request("POST", "/api/v1/configure", { queue: "jobs", options: { dedupWindowSeconds: 0 } });
  for (const data of [0, 1, 2]) await comb.client.push("jobs", data, { transactionId: "same" });
  await comb.runUntilIdle(worker.consume("jobs", { handler: see }));
  const depth = await comb.client.request<{ pending: number }>("GET", "/api/v1/resources/queues/jobs/depth");
  assert.deepEqual([seen.length, depth.pending], [3, 0]);
});

test("finished work is acknowledged after more orders than the thread's buffer holds", async (t) => {
  const { comb, worker } = await backlog(t, 20_000);
  const depth = () => comb.client.request<{ pending: number }>("GET", "/api/v1/resources/queues/jobs/depth");
  const handler = async ({ data }: Message) => data === 19_999 && until(async () => (await depth()).pending === 1);
  await comb.runUntilIdle(worker.consume("jobs", { batch: 199, handler }), PATIENT);
  assert.equal((await depth()).pending, 0);
});
