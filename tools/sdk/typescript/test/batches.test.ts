/** Batch handlers. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { NodeTracerProvider, InMemorySpanExporter, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { type BatchConsumerOptions, type Call, DeadLetter, type Message, MessageFailed, Retry } from "comb-worker";
import { shop, until } from "./support.js";

type Letter = { name: string };
type Handler = (messages: Message<Letter>[], call: Call, number: number) => unknown;

/** The queue "mail" has the messages a to d, and no retries. `run` returns the lists and the dead letters. */
async function mail(t: TestContext, handler: Handler, options: Partial<BatchConsumerOptions<Letter>> = {}) {
  const { comb, worker, log } = await shop(t);
  await comb.client.request("POST", "/api/v1/configure", { queue: "mail", options: { retryLimit: 0 } });
  await comb.client.pushMany([..."abcd"].map((name) => ({ queue: "mail", data: { name }, transactionId: name })));
  const lists: string[] = [];
  worker.consumeBatch<Letter>("mail", {
    ...options,
    handler: (messages, call) => handler(messages, call, lists.push(messages.map(({ data }) => data.name).join(""))),
  });
  async function run() {
    await comb.runUntilIdle(worker);
    return [lists.join(" "), (await comb.deadLetters("mail")).map(({ transactionId }) => transactionId).join("")];
  }
  return { comb, worker, log, run };
}

const find = (messages: Message<Letter>[], name: string) => messages.find(({ data }) => data.name === name);

test("a list has the messages of one partition in order", async (t) => {
  const { comb, run } = await mail(t, (messages) => messages.splice(0), { concurrency: 1, batch: 10 });
  await comb.client.pushMany([..."xy"].map((name) => ({ queue: "mail", data: { name }, partition: "other" })));
  assert.deepEqual(await run(), ["abcd xy", ""]);
});

for (const [way, fail] of Object.entries({ thrown: (error: Error) => Promise.reject(error), returned: Object })) {
  test(`a ${way} MessageFailed costs only the named message a retry`, async (t) => {
    const { run, log } = await mail(t, (messages) => {
      const message = find(messages, "b");
      return message && fail(new MessageFailed(message, new RangeError("no such address")));
    });
    assert.deepEqual(await run(), ["abcd cd", "b"]);
    assert.match(log(), /for 'b' failed in attempt 1: RangeError: no such address/);
  });
}

test("MessageFailed can postpone and dead-letter", async (t) => {
  const errors = [new Retry("busy", { retryAfterSeconds: 0.01 }), new DeadLetter("gone")];
  const { comb, run } = await mail(t, (messages) => errors[0] && new MessageFailed(messages[1]!, errors.shift()));
  assert.deepEqual(await run(), ["abcd bcd d", "c"]);
  assert.match(JSON.stringify(await comb.deadLetters("mail")), /gone/);
});

const failures: Record<string, (messages: Message<Letter>[], call: Call) => unknown> = {
  "an error": () => new Error("down"),
  "a DeadLetter": () => new DeadLetter("gone"),
  "a timeout": (_, call) => once(call.signal, "abort"),
  "a foreign message": (messages) => new MessageFailed({ ...messages[0]!, id: "other" }, new Error("down")),
};

for (const [name, fail] of Object.entries(failures)) {
  test(`after ${name}, the messages run one at a time with their original data`, async (t) => {
    const handler: Handler = (messages, call) => {
      const hasFailed = find(messages, "b");
      for (const { data } of messages) data.name = "changed";
      return hasFailed && fail(messages, call);
    };
    const { run } = await mail(t, handler, { timeoutSeconds: name === "a timeout" ? 1 : 60 });
    assert.deepEqual(await run(), ["abcd a b cd", "b"]);
  });
}

test("a message that keeps failing is retried alone", async (t) => {
  const { comb, run } = await mail(t, (messages) => find(messages, "a") && new Error("down"), { backoffSeconds: 0 });
  const options = { retryLimit: 2, retryDelay: 0 };
  await comb.client.request("POST", "/api/v1/configure", { queue: "mail", options });
  assert.deepEqual(await run(), ["abcd a a a bcd", "a"]);
});

test("a list ends before an invalid payload, which is dead-lettered", async (t) => {
  const decode = (data: unknown) => ((data as Letter).name === "c" ? assert.fail("invalid") : (data as Letter));
  assert.deepEqual(await (await mail(t, () => {}, { decode })).run(), ["ab d", "c"]);
});

test("after an expired lease, each list has one message", async (t) => {
  const { comb, run } = await mail(t, () => {});
  assert.equal((await comb.client.pop("mail", { batch: 4, leaseSeconds: 1 })).length, 4);
  const depth = () => comb.client.request<{ ready: number }>("GET", "/api/v1/resources/queues/mail/depth");
  await until(async () => (await depth()).ready === 4);
  assert.deepEqual(await run(), ["a b c d", ""]);
});

test("a stuck list costs no retry, and leaves its lease to expire", async (t) => {
  const { comb, run } = await mail(t, () => new Promise(() => {}), { timeoutSeconds: 0.1 });
  await assert.rejects(run(), /still running/);
  assert.deepEqual([await comb.client.pop("mail"), await comb.deadLetters("mail")], [[], []]);
});

test("a batch handler does not run under a contract", async (t) => {
  const { comb, worker, run } = await mail(t, () => assert.fail("called"), { group: "g" });
  const effect = (await shop(t)).worker.effect("mail", { group: "g", handler: (_, key) => key });
  await comb.runUntilIdle(effect);
  await worker.client.push("mail", { name: "e" });
  await assert.rejects(run(), /contract/);
});

test("the span of a list links to the contexts of its messages", async (t) => {
  const exporter = new InMemorySpanExporter();
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
  await (await mail(t, () => {})).run();
  const [send, process] = ["send mail", "process mail"].map((name) =>
    exporter.getFinishedSpans().find((span) => span.name === name),
  );
  assert.deepEqual(
    [process?.attributes["messaging.batch.message_count"], process?.links.map(({ context }) => context.spanId)],
    [4, Array(4).fill(send?.spanContext().spanId)],
  );
});
