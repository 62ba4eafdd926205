import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { Client, ConfigurationError, NoEffect, Unavailable, Worker } from "comb-worker";
import { Daemon, loseResponse } from "comb-worker/testing";
import { shop } from "./support.js";

test("payloads and headers arrive exactly as they were at the push", async (t) => {
  const { client } = (await shop(t)).comb;
  const data = {
    ids: [2n ** 63n - 1n, -(2n ** 53n) - 1n, 2 ** 53 - 1, 0.1 + 0.2, 1e300, 1e16, -(2 ** 53), 10n ** 16n, 5n, 0n, 5],
    text: '\\": 12345678901234567890 é😀\\',
  };
  const headers = { ["__proto__"]: "kept", Tenant: "é\n" };
  const changing = { ...data };
  const pushing = client.push("a/b é", changing, { headers, transactionId: "t", partition: undefined });
  changing.text = "changed";
  assert.equal((await pushing).duplicate, false);
  assert.equal((await client.push("a/b é", data, { transactionId: "t" })).duplicate, true);
  await assert.rejects(client.push("a/b é", null, { transactionId: "t" }), { code: "payload_differs", message: /'t'/ });
  const [message] = await client.pop("a/b é");
  assert.deepEqual([message?.data, message?.headers, message?.queue], [data, headers, "a/b é"]);
  assert.deepEqual(await client.ack(message!), { success: true, error: null });
  assert.deepEqual(await client.pop("a/b é"), []);
});

test("integers of other producers lose no digits, and numbers keep their type through a delay", async (t) => {
  const { comb, worker } = await shop(t);
  const body = '{"items":[{"queue":"q","payload":[\n\t12345678901234567890123,\n\t7,\n\t1e16\n]}]}';
  await fetch(`${comb.url}/api/v1/push`, { method: "POST", body });
  await comb.client.push("q", { small: 5n, large: 1e16 }, { delaySeconds: 0 });
  await comb.client.push("q", 1e16, { delaySeconds: 0.1 });
  const received: unknown[] = [];
  await comb.runUntilIdle(worker.consume("q", { handler: ({ data }) => received.push(data) }));
  assert.deepEqual(received, [[12345678901234567890123n, 7, 1e16], { small: 5n, large: 1e16 }, 1e16]);
});

test("values that would be changed or ignored are rejected", async (t) => {
  const { comb, worker } = await shop(t);
  for (const data of [undefined, { total: NaN }, [Infinity], new Map(), Promise.resolve()]) {
    await assert.rejects(comb.client.push("q", data), ConfigurationError);
  }
  for (const options of [
    { transaction_id: "t" },
    { transactionId: "" },
    { headers: { n: 1 } },
    { headers: new Headers() },
    { delay: 5000 },
    { delaySeconds: NaN },
    { at: new Date(NaN) },
    { at: Date.now() },
  ]) {
    await assert.rejects(comb.client.push("q", 1, options as never), ConfigurationError);
  }
  const effect = { group: "g", handler: () => "id" };
  assert.throws(() => worker.effect("q", { ...effect, grace: 120 } as never), /use graceSeconds/);
  for (const change of [{ group: undefined }, { timeoutSeconds: NaN }, { batch: 1.5 }, { decode: async () => {} }]) {
    assert.throws(() => worker.effect("q", { ...effect, ...change } as never), ConfigurationError);
  }
  for (const url of ["", "localhost:1", "http://user:secret@127.0.0.1", []])
    assert.throws(() => new Client(url), /URL/);
  await assert.rejects(worker.run(), /no handlers/);
  assert.throws(() => worker.effect("q", effect).consume("q", effect), /already has a handler/);
  assert.equal(new NoEffect("busy", { retryAfterSeconds: NaN }).retryAfterSeconds, undefined);
});

test("a signal ends a long poll, resends and a token function, and keeps no listener", async (t) => {
  const { comb, worker } = await shop(t);
  const { signal } = new AbortController();
  await worker.client.push("orders", 1, { signal });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
  const soon = () => ({ signal: AbortSignal.timeout(50) });
  const timeout = { name: "TimeoutError" };
  await assert.rejects(worker.client.pop("empty", { waitSeconds: 20, ...soon() }), timeout);
  await assert.rejects(new Client({ url: comb.url, token: () => new Promise(() => {}) }).push("q", 1, soon()), timeout);
  await comb.kill();
  await assert.rejects(worker.client.push("orders", 1, soon()), timeout);
  await assert.rejects(new Client({ url: comb.url, retryForSeconds: 0 }).push("orders", 1), Unavailable);
  await worker.effect("orders", { group: "g", handler: () => "id" }).run(soon());
  await comb.restart();
  assert.equal((await worker.client.pop("orders", { batch: 10 })).length, 2);
});

test("a test daemon explains why it does not start", async () => {
  await assert.rejects(Daemon.start({ program: "./missing" }), /set COMBD/);
  await assert.rejects(Daemon.start({ flags: ["--no-such-flag"] }), /no-such-flag/);
});

test("a test redirects the application's clients, and follows messages from queue to queue", async (t) => {
  const production = (await shop(t)).comb;
  process.env.COMB_URL = production.url;
  const client = new Client();
  const mails: unknown[] = [];
  const worker = new Worker(production.url)
    .consume("mail", { handler: ({ data }) => mails.push(data) })
    .consume("orders", { handler: ({ data }) => client.push("mail", data) });
  await using comb = (await Daemon.start({ flags: ["--log-filter", "error"] })).useAsDefault();
  await client.push("orders", 7);
  await comb.runUntilIdle(worker);
  assert.deepEqual(mails, [7]);
  await assert.rejects(comb.runUntilIdle(worker, { faults: [loseResponse()] }), /never fired/);
  await comb.close();
  assert.deepEqual([client.url, worker.client.url], [production.url, production.url]);
});

test("a worker is idle when only parked and blocked messages are left", async (t) => {
  const { comb, worker } = await shop(t);
  await comb.client.push("orders", { id: "b" });
  await comb.client.push("orders", { id: "c" }, { partition: "other" });
  const charged: string[] = [];
  for (const group of ["parks", "blocks"]) {
    worker.effect<{ id: string }>("orders", {
      group,
      ordered: group === "blocks",
      handler({ id }, _key, { attempt }) {
        if (id === "a") throw new Error("reset");
        if (attempt === 1) throw new NoEffect("busy", { retryAfterSeconds: id === "b" ? 0.8 : 0.3 });
        return charged.push(`${group} ${id}`);
      },
    });
  }
  await comb.runUntilIdle(worker);
  assert.deepEqual(charged.sort(), ["blocks c", "parks b", "parks c"]);
});

test("a default transaction id is a UUIDv7 with the current time", async (t) => {
  const before = Date.now();
  const [message] = await (await shop(t)).comb.client.pop("orders");
  const id = message!.transactionId;
  assert.match(id, /^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$/);
  const time = parseInt(id.replace("-", "").slice(0, 12), 16);
  assert.ok(before <= time && time <= Date.now(), id);
});
