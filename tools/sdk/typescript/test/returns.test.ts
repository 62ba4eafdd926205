/** Unfinished work or a failure that a function returns must not count as success. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { DeadLetter, NoEffect, Retry } from "comb-worker";
import { shop, until } from "./support.js";

test("a returned failure or a list of promises decides the outcome, and a doubtful success is logged", async (t) => {
  const { comb, worker, operation, log } = await shop(t);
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
  const { messages } = await comb.client.request<{ messages: { errorMessage: string }[] }>("GET", "/api/v1/dlq");
  assert.deepEqual(messages.map((each) => each.errorMessage).sort(), [
    "DeadLetter",
    "Retry",
    "busy",
    "dead",
    "declined",
    "list",
    "query 1",
    "set",
  ]);
  assert.deepEqual([(await operation())?.verdict, steps], ["failed", 2]);
  assert.match(log(), /'error' returned the error RangeError/);
  assert.match(log(), /'generator' returned a generator/);
  assert.match(log(), /'curried' returned a function/);
  assert.match(log(), /'errorClass' returned the error TypeError/);
  assert.match(log(), /'settled' returned a list that contains an error/);
  assert.match(log(), /'caught' returned a list that contains an error/);
  assert.match(log(), /'pair' returned an object that contains an error/);
  assert.match(log(), /'response' returned a failed HTTP response/);
  assert.match(log(), /'nested' returned nested promises/);
  assert.match(log(), /'lazy' returned a lazy iterator/);
  assert.doesNotMatch(log(), /'fulfilled' returned/);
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

test("the log explains a failure that does something else than it says", async (t) => {
  const { comb, worker, log } = await shop(t);
  assert.equal(new NoEffect("busy", { permanent: "false" as never }).permanent, false);
  const failures = {
    "DeadLetter does not dead-letter .* an operator .* NoEffect": new DeadLetter("fraud"),
    "Retry does not delay .* NoEffect": new Retry("busy", { retryAfterSeconds: 3600 }),
    "permanent has the type string, and is read as true": new NoEffect("no", { permanent: "true" as never }),
    "the first argument is the reason": new NoEffect(60 as never),
  };
  for (const [number, failure] of Object.values(failures).entries()) {
    worker.effect(`q${number}`, { group: "billing", handler: () => Promise.reject(failure) });
    await comb.client.push(`q${number}`, 1);
  }
  const running = worker.run({ processSignals: false });
  await until(() => Object.keys(failures).every((text) => new RegExp(text).test(log())));
  worker.stop();
  await running;
});

test("-1 from a lookup confirms nothing, and a doubtful result or a promise from decode is logged", async (t) => {
  const { comb, worker, operation, log } = await shop(t);
  worker.effect("orders", { group: "billing", handler: () => Promise.reject(new Error("lost")), lookup: () => -1 });
  worker.effect("refunds", { group: "billing", decode: (data) => Promise.resolve(data), handler: () => -1 });
  await comb.client.push("refunds", 1);
  const running = worker.run({ processSignals: false });
  const expected = [/the lookup returned -1/, /returned -1, which confirms it/, /decode returned a promise/];
  await until(() => expected.every((text) => text.test(log())));
  worker.stop();
  await running;
  assert.equal((await operation())?.state, "effect_indeterminate");
});
