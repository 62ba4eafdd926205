/** The outbox's use of `pg`. ../../tests/test_outbox*.py runs this file with DATABASE_URL and COMB_URL. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { Client, ConfigurationError } from "comb-worker";
import * as outbox from "comb-worker/outbox";
import pg from "pg";
import { until } from "./support.js";

const url = process.env.DATABASE_URL!;
const pool = new pg.Pool({ connectionString: url, application_name: "pooled" });
const client = new pg.Client(url);
await client.connect();
after(() => Promise.all([client.end(), pool.end()]));

const comb = new Client();
const take = async (queue: string) => (await comb.pop(queue, { batch: 100 })).map((message) => message.data);

async function commit(change: () => Promise<unknown>): Promise<void> {
  await client.query("BEGIN");
  await change();
  await client.query("COMMIT");
}

test("nothing is stored outside a transaction", async () => {
  await assert.rejects(outbox.add(pool, "q", 1), /Pool has no transaction/);
  await assert.rejects(outbox.add(client, "q", 1), /not in a transaction/);
  await assert.rejects(outbox.cancel(client, "q", "id"), /not in a transaction/);
  await commit(async () => {
    await outbox.add(client, "q", 1);
    await client.query("ROLLBACK");
  });
  await assert.rejects(outbox.add(client, "q", 1), /not in a transaction/);
  assert.deepEqual(await outbox.status(pool), { pending: 0, rejected: 0, oldestSeconds: 0 });
});

test("a rollback between the statements of add leaves no row", async () => {
  await client.query("BEGIN");
  const interrupted: outbox.Queryable = {
    query: (config) => client.query(config).finally(() => client.query("ROLLBACK")),
  };
  await assert.rejects(outbox.add(interrupted, "q", 1), /not in a transaction/);
  assert.equal((await outbox.status(client)).pending, 0);
});

test("mistakes fail early, and leave the transaction usable", async () => {
  const mistakes = [
    ...[{ partition: "" }, { partition: "é".repeat(206) }, { transactionId: "\0" }, { transactionId: "\ud800" }],
    ...[{ headers: { a: 1 } }, { headers: { "": "" } }, { headers: { a: "x".repeat(8192) } }, { table: "a;b" }],
    ...[{ delay: 1 }, { delaySeconds: NaN }, { delaySeconds: Date.now() }, { delaySeconds: 1, at: new Date() }],
    ...[{ at: "2030-01-01" }, { at: new Date(NaN) }, { at: new Date("2999-01-01") }],
  ];
  await commit(async () => {
    for (const options of mistakes)
      await assert.rejects(outbox.add(client, "q", 0, options as outbox.AddOptions), ConfigurationError);
    for (const data of [undefined, NaN, "x".repeat(1 << 20)])
      await assert.rejects(outbox.add(client, "q", data, { delaySeconds: 1 }), ConfigurationError);
    await assert.rejects(outbox.cancel(client, "q", undefined as never), ConfigurationError);
    await assert.rejects(outbox.add(url as never, "q", 0), ConfigurationError);
    assert.equal((await outbox.status(client)).pending, 0);
  });
  for (const database of [client, "mysql://u:secret@/db", "postgresql://u:secret@a:b/db"]) {
    const isSafe = (error: Error) => error instanceof ConfigurationError && !error.message.includes("secret");
    await assert.rejects(async () => new outbox.Relay(database).drain(), isSafe);
  }
  await assert.rejects(new outbox.Relay(url, { table: "missing" }).run(), /createTable/);
});

test("a named table keeps large integers and the trace context", async () => {
  const options = { table: "public.Order" };
  await Promise.all([1, 2, 3].map(() => outbox.createTable(pool, options)));
  new NodeTracerProvider().register();
  const data = { amount: 2n ** 70n, small: 5n, float: 1e16, text: "\0é😀" };
  const { traceId } = await trace.getTracer("test").startActiveSpan("checkout", async (span) => {
    await commit(() => outbox.add(client, "traced", data, { ...options, headers: { tenant: "é" } }));
    return span.spanContext();
  });
  await new outbox.Relay(pool, options).drain();
  const [message] = await comb.pop("traced");
  assert.deepEqual([message?.data, message?.headers.tenant], [data, "é"]);
  assert.equal(message?.headers.traceparent?.split("-")[1], traceId);
});

test("a relay survives the loss of its pool's connections, and leaves the pool open", async () => {
  const controller = new AbortController();
  const running = new outbox.Relay(pool).run({ signal: controller.signal });
  for (const number of [1, 2]) {
    await client.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pooled'");
    await commit(() => outbox.add(client, "pooled", number));
    await until(async () => !(await outbox.status(client)).pending);
  }
  controller.abort();
  await running;
  assert.deepEqual([await take("pooled"), (await outbox.status(pool)).pending], [[1, 2], 0]);
});

test("the schema is Python's", () => {
  assert.deepEqual(outbox.schema({ table: "a.b" }), JSON.parse(process.env.SCHEMA!));
});
