import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { NoEffect } from "comb-worker";
import { loseResponse } from "comb-worker/testing";
import { shop } from "./support.js";

test("a handler that catches its abort has an unknown outcome", async (t) => {
  const { comb, worker, operation } = await shop(t);
  worker.effect("orders", {
    group: "g",
    timeoutSeconds: 0.5,
    handler: (_order, _key, { signal }) => once(signal, "abort").then(() => Promise.reject(new NoEffect())),
  });
  await comb.runUntilIdle(worker);
  assert.equal((await operation())?.reason, "the handler raised TimeoutError");
});

test("only a timely null means that the effect did not happen", async (t) => {
  const { comb, worker, log } = await shop(t);
  const lookups = [
    () => undefined,
    () => false,
    () => "",
    () => [undefined],
    () => ({}),
    (signal: AbortSignal) => once(signal, "abort").then(() => null),
    () => setTimeout(550, null),
  ];
  let calls = 0;
  for (const [index, lookup] of lookups.entries()) {
    let count = 0;
    // The third lookup starts after callBefore.
    worker.effect("orders", {
      group: `g${index}`,
      handler: () => `ch_${++calls}`,
      lookup: (_, { signal }) => (++count > 3 ? "found" : (lookup(signal) as never)),
    });
  }
  await comb.runUntilIdle(worker, { faults: [loseResponse({ times: lookups.length })], callTimeoutSeconds: 0.5 });
  assert.equal(calls, lookups.length);
  assert.doesNotMatch(log(), /did_not_happen/);
  assert.match(log(), /returned undefined; return null/);
});

test("only an exact id is evidence", async (t) => {
  const { comb, worker } = await shop(t);
  const results = [7, 2n ** 64n, undefined, NaN, 2 ** 53, true, { id: 1 }, "[object Object]", "\ud800"];
  results.forEach((result, index) => worker.effect("orders", { group: `g${index}`, handler: () => result as never }));
  await comb.runUntilIdle(worker);
  const operations = await comb.operations("orders");
  assert.deepEqual(operations.flatMap((each) => each.evidence?.resultId ?? []).sort(), ["18446744073709551616", "7"]);
  assert.equal(operations.filter((each) => each.state === "effect_indeterminate").length, results.length - 2);
});

test("any thrown value fails only its message", async (t) => {
  const { comb, worker } = await shop(t);
  const thrown: unknown[] = [undefined, Object.create(null), Symbol(), new Error(`\ud800${"😀".repeat(5000)}`)];
  for (const [index, value] of thrown.entries()) {
    worker.consume("orders", {
      group: `g${index}`,
      handler() {
        throw value;
      },
    });
  }
  await comb.runUntilIdle(worker);
  assert.equal((await comb.deadLetters("orders")).length, thrown.length);
});

test("a failure is one line, and only the first of its kind has the application's stack frames", async (t) => {
  const { comb, worker, log } = await shop(t);
  function deliver(): never {
    throw new RangeError("down\n    at forged");
  }
  await comb.runUntilIdle(worker.consume("orders", { handler: () => deliver() }));
  const lines = log().split("\n");
  const frames = lines.filter((line) => line.startsWith(" "));
  assert.equal(lines.filter((line) => /'orders' for '.+' failed in attempt \d: RangeError: down/.test(line)).length, 4);
  assert.deepEqual([lines.length, frames.filter((frame) => frame.includes("handlers.test.js")).length], [6, 2]);
});

test("the methods of a class are registered, and the confirmed step sees the original data", async (t) => {
  const { comb, worker } = await shop(t);
  const paid: string[] = [];
  class Billing {
    readonly group = "g";
    readonly #paid = paid;
    handler(order: { id: string }) {
      return (order.id = "ch_1");
    }
    confirmed({ data }: { data: { id: string } }, chargeId: string) {
      this.#paid.push(data.id, chargeId);
    }
  }
  await comb.runUntilIdle(worker.effect("orders", new Billing()));
  assert.deepEqual(paid, ["a", "ch_1"]);
});

test("after a blocked event loop, the signal is aborted before the timer fires", async (t) => {
  const { worker, reaches } = await shop(t);
  worker.effect("orders", {
    group: "g",
    timeoutSeconds: 1,
    handler(_order, _key, call) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1300);
      call.check();
      return "too late";
    },
  });
  const running = worker.run();
  await reaches("effect_indeterminate");
  worker.stop();
  await running;
});

test("a consumer keeps its partition past the timeout, and a swallowed abort is a failure", async (t) => {
  const { comb, worker } = await shop(t);
  await comb.client.push("orders", { id: "b" });
  const ended: string[] = [];
  worker.consume<{ id: string }>("orders", {
    timeoutSeconds: 0.3,
    async handler({ data }, call) {
      if (ended.length < 2) await (data.id === "a" ? setTimeout(700) : once(call.signal, "abort"));
      ended.push(data.id);
    },
  });
  await comb.runUntilIdle(worker);
  assert.deepEqual(ended, ["a", "b", "b"]);
});
