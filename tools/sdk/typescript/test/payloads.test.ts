/** A push or an ack must not silently drop what the program has passed. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Client, ConfigurationError } from "comb-worker";
import { add } from "comb-worker/outbox";
import { shop } from "./support.js";

const handler = () => {};

test("data that JSON drops is rejected or logged, and so are ignored arguments", async (t) => {
  const { comb, worker, log } = await shop(t);
  const { client } = worker;
  const visible = [{}, [], null, new Date(), new URL("http://shop/"), Buffer.from("a"), new (class Ping {})()];
  await client.push("mail", [...visible, new Uint8Array(), Object.create(null)], { at: new Date() });
  await client.ack((await client.pop("orders"))[0]!, "failed", { error: "down" });
  assert.equal(log(), "");

  const hidden = [new ArrayBuffer(1), new Blob(["a"]), new FormData(), new URLSearchParams("a=1"), new Headers()];
  for (const data of [...hidden, new Error("down"), new Set([1]).values(), /a/, new Date(NaN)]) {
    await assert.rejects(client.push("mail", data), ConfigurationError);
    await assert.rejects(add({} as never, "mail", data), /JSON cannot represent/);
    assert.throws(() => worker.schedule("report", { everySeconds: 60, data, handler }), ConfigurationError);
  }

  type Untyped = (...values: unknown[]) => unknown;
  for (const id of [1, 2]) await client.push("mail", { id, cause: new Error("down"), due: [new Date(NaN)] });
  await client.request("POST", "/api/v1/push", { items: [{ queue: "mail", payload: new Blob(["a"]) }] });
  await (client.push as Untyped).call(client, "mail", "welcome", {}, { delaySeconds: 60 });
  await client.push("mail", "welcome", { data: { to: "ann" } } as never);
  await client.push("mail", 1, { at: new Date(Math.floor(Date.now() / 1000)) });
  await client.ack((await client.pop("orders"))[0]!, undefined, { error: "down" });
  (worker.consume as Untyped).call(worker, "mail", { handler }, { concurrency: 1 });
  class Billing {
    group = "billing";
    handler = () => "ch_1";
    charge() {}
    confirm() {}
  }
  worker.effect("orders", new Billing());
  const warnings: string[] = [];
  const logger = { info: handler, warn: (text: string) => warnings.push(text), error: handler };
  Reflect.construct(Client, [{ url: comb.url, logger }, { retryForSeconds: 1 }]);
  const expected = [
    /the Error in the data for 'mail'/,
    /the invalid Date in the data/,
    /repeat a push without a transactionId/,
    /the Blob in a request/,
    /fourth argument/,
    /data and queue are ignored/,
    /1970/,
    /more than a day ago/,
    /still completes/,
    /third argument/,
    /Billing.confirm; if it should, name it confirmed/,
    /second argument/,
  ];
  const lines = [...log().split("\n"), ...warnings];
  assert.equal(lines.length, expected.length);
  expected.forEach((text, index) => assert.match(lines[index]!, text));
});

test("an instance with only private fields or getters is logged once", async (t) => {
  const { worker, log } = await shop(t);
  class Order {
    readonly #id = 4711;
    id() {
      return this.#id;
    }
  }
  class Tick {
    get time() {
      return Date.now();
    }
  }
  class Refund extends Order {}
  class Public extends Order {
    total = 1;
  }
  class Converted extends Order {
    toJSON() {
      return { id: this.id() };
    }
  }
  for (const data of [new Public(), new Converted(), runInNewContext("({})") as object])
    await worker.client.push("mail", data);
  assert.equal(log(), "");
  for (const data of [new Order(), new Order(), new Tick(), { refund: new Refund() }])
    await worker.client.push("mail", data);
  assert.deepEqual(log().match(/\w+(?= in the data)/g), ["Order", "Tick", "Refund"]);
});
