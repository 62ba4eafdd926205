/** Unfinished work or a failure that a function returns must not count as success. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { DeadLetter, NoEffect, Retry } from "comb-worker";
import { shop, until } from "./support.js";

test("a returned failure or unfinished work fails the message", async (t) => {
  const { comb, worker, operation } = await shop(t);
  let queries = 0;
  const handlers = {
    dead: () => Promise.reject(new Error("dead")).catch((error: Error) => new DeadLetter(error.message)),
    busy: () => new Retry("busy"),
    list: () => [Promise.resolve(), Promise.reject(new DeadLetter("list"))],
    set: () => new Set([Promise.reject(new DeadLetter("set"))]),
    query: () => [{ then: (resolve: (value: unknown) => void) => resolve(new DeadLetter(`query ${++queries}`)) }],
    retryClass: () => Retry,
    deadClass: () => DeadLetter,
    errorClass: () => TypeError,
    settled: () => Promise.allSettled([Promise.resolve(), Promise.reject(new Error("lost"))]),
    fulfilled: () => Promise.allSettled([Promise.resolve()]),
    caught: () => [Promise.resolve(new Error("lost"))],
    pair: () => ({ data: null, error: new Error("lost") }),
    response: () => new Response("", { status: 500 }),
    nested: () => ({ mails: [Promise.resolve()] }),
    lazy: () => ({ [Symbol.toStringTag]: "Iterator Helper" }), // Node 20 lacks `Iterator.prototype.map`
    error: () => new RangeError("swallowed"),
    curried: () => () => 1,
    generator: () => (function* () {})(),
  };
  for (const [queue, handler] of Object.entries(handlers)) {
    worker.consume(queue, { handler });
    await comb.client.push(queue, 1);
  }
  let steps = 0;
  worker.effect("orders", {
    group: "billing",
    handler: () => new NoEffect("declined", { permanent: true }) as never,
    failed: () => (++steps === 1 ? new Retry() : undefined),
  });
  await comb.runUntilIdle(worker);
  const { messages } = await comb.client.request<{ messages: { queue: string }[] }>("GET", "/api/v1/dlq");
  const failing = [...Object.keys(handlers), "orders"].filter((queue) => queue !== "fulfilled");
  assert.deepEqual([messages.map(({ queue }) => queue).sort(), queries], [failing.sort(), 1]);
  assert.deepEqual([(await operation())?.verdict, steps], ["failed", 2]);
});

test("a status or a prefixed placeholder is no result id", async (t) => {
  const { comb, worker, operation } = await shop(t);
  const invalid = ["failed", "Error: no card", "NOT_FOUND", "not found", '"timeout"', "ch_None", "ch_undefined"];
  const valid = ["error-17", "plan-none", "order-17-None", "ch_Nonesuch", "cancelled"];
  worker.effect("charges", { group: "billing", handler: (text) => text as string });
  worker.effect("orders", {
    group: "billing",
    handler: () => Promise.reject(new NoEffect("declined", { permanent: true })),
    failed: () => "failed",
  });
  for (const text of [...invalid, ...valid]) await comb.client.push("charges", text);
  await comb.runUntilIdle(worker);
  const operations = await comb.operations("charges");
  assert.deepEqual(operations.flatMap(({ evidence }) => evidence?.resultId ?? []).sort(), valid.sort());
  assert.equal(operations.filter(({ state }) => state === "effect_indeterminate").length, invalid.length);
  assert.equal((await operation())?.verdict, "failed");
});

test("only NoEffect says that an effect did nothing", async (t) => {
  const { comb, worker, operation, log } = await shop(t);
  worker.effect("orders", { group: "billing", handler: () => Promise.reject(new DeadLetter("fraud")) });
  await comb.runUntilIdle(worker);
  assert.equal((await operation())?.state, "effect_indeterminate");
  assert.match(log(), /only NoEffect/);
});

test("a decode that returns a promise stops the worker, and leaves the message in its queue", async (t) => {
  const { comb, worker } = await shop(t);
  worker.consume("orders", { decode: (data) => Promise.resolve(data), handler: () => assert.fail() });
  await assert.rejects(comb.runUntilIdle(worker), /returned a promise/);
  await until(async () => (await comb.client.pop("orders")).length);
});
