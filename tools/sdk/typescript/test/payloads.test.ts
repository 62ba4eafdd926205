/** A push or an ack must not silently drop what the program has passed. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, ConfigurationError, Unavailable } from "comb-worker";
import { add } from "comb-worker/outbox";
import { shop } from "./support.js";

const handler = () => {};

test("data that JSON drops is rejected, and so are ignored arguments", async (t) => {
  const { comb, worker, log } = await shop(t);
  const { client } = worker;
  const visible = [{}, [], null, new Date(), new URL("http://shop/"), Buffer.from("a"), new (class Ping {})()];
  await client.push("mail", [...visible, new Uint8Array(), Object.create(null)], { at: new Date() });
  await client.ack((await client.pop("orders"))[0]!, "failed", { error: "down" });
  assert.equal(log(), "");

  const hidden = [new ArrayBuffer(1), new Blob(["a"]), new FormData(), new URLSearchParams("a=1"), new Headers()];
  for (const data of [...hidden, new Error("down"), new Set([1]).values(), /a/, new Date(NaN)]) {
    await assert.rejects(client.push("mail", data), ConfigurationError);
    await assert.rejects(client.push("mail", { nested: [data] }), ConfigurationError);
    await assert.rejects(add({} as never, "mail", data), /JSON cannot represent/);
    assert.throws(() => worker.schedule("report", { everySeconds: 60, data, handler }), ConfigurationError);
  }

  type Untyped = (...values: unknown[]) => unknown;
  const [message] = await client.pop("orders");
  for (const mistake of [
    () => client.request("POST", "/api/v1/push", { items: [{ queue: "mail", payload: new Blob(["a"]) }] }),
    () => (client.push as Untyped).call(client, "mail", "welcome", {}, { delaySeconds: 60 }),
    () => client.push("mail", "welcome", { data: { to: "ann" } } as never),
    () => client.push("mail", 1, 5000 as never),
    () => client.push("mail", 1, { at: new Date(Math.floor(Date.now() / 1000)) }),
    () => client.ack(message!, undefined, { error: "down" }),
    () => client.ack(message!, "complete" as never),
    () => (worker.consume as Untyped).call(worker, "mail", { handler }, { concurrency: 1 }),
    () => Reflect.construct(Client, [{ url: comb.url }, { retryForSeconds: 1 }]) as unknown,
  ])
    await assert.rejects(Promise.resolve().then(mistake), ConfigurationError, String(mistake));
});

test("a request that a resend would repeat is not resent", async (t) => {
  const { comb, worker } = await shop(t);
  await comb.kill();
  const pushing = worker.client.request("POST", "/api/v1/push", { items: [{ queue: "mail", payload: 1 }] });
  await assert.rejects(pushing, (error) => error instanceof Unavailable && /give each push an id/.test(error.message));
});
