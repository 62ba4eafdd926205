/** What a JavaScript program can pass or return by mistake, and a pool without timeouts. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test } from "node:test";
import { type Message, NoEffect, Retry } from "comb-worker";
import { Relay } from "comb-worker/outbox";
import pg from "pg";
import { shop } from "./support.js";

test("a row count, a status or the message's own id is no compensation", async (t) => {
  const { comb, worker } = await shop(t);
  const steps = [() => 1, () => "UPDATE 1", () => "failed", ({ transactionId }: Message) => transactionId];
  const handler = () => Promise.reject(new NoEffect("declined", { permanent: true }));
  steps.forEach((failed, index) => worker.effect("orders", { group: `g${index}`, handler, failed }));
  await comb.runUntilIdle(worker);
  assert.deepEqual(
    (await comb.operations("orders")).map(({ verdict }) => verdict),
    steps.map(() => "failed"),
  );
});

test("a failure rejects arguments that it would ignore", () => {
  assert.throws(() => new Retry("busy", 5 as never), /use new Retry/);
  assert.throws(() => new NoEffect(60 as never), /use new NoEffect/);
  for (const options of [{ retryAfter: 5 }, { permanent: "false" }])
    assert.throws(() => new NoEffect("busy", options as never), /use new NoEffect/);
});

test("the relay gives up a connection that gets no answer, and frees its place in the pool", async (t) => {
  const server = createServer((socket) => socket.resume()).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const pool = new pg.Pool({ host: "127.0.0.1", port, user: "test" });
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const draining = new Relay(pool, { client: `http://127.0.0.1:${port}` }).drain();
  await once(server, "connection");
  assert.equal(pool.options.connectionTimeoutMillis, undefined);
  t.mock.timers.tick(10_000);
  await assert.rejects(draining, /database failed/);
  assert.equal(pool.totalCount, 0);
});

for (const silentAfter of ["connecting", "a statement"]) {
  test(`a stopped relay closes its connection to a database that is silent after ${silentAfter}`, async (t) => {
    const server = createServer().listen(0, "127.0.0.1");
    t.after(() => server.close());
    await once(server, "listening");
    const { port } = server.address() as AddressInfo;
    const connectionString = `postgresql://test@127.0.0.1:${port}/test`;
    const pool = new pg.Pool({ connectionString, connectionTimeoutMillis: 600_000 });
    const relay = new Relay(silentAfter === "connecting" ? pool : connectionString, {
      client: `http://127.0.0.1:${port}`,
    });
    const running = relay.run({ processSignals: false });
    const [socket] = (await once(server, "connection")) as [Socket];
    t.after(() => socket.destroy());
    await once(socket, "data");
    if (silentAfter !== "connecting") {
      // AuthenticationOk and ReadyForQuery.
      socket.write("R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I");
      await once(socket, "data");
      // EmptyQueryResponse and ReadyForQuery. The next statement reuses the connection.
      socket.write("I\0\0\0\x04Z\0\0\0\x05I");
      await once(socket, "data");
    }
    relay.stop();
    await Promise.all([running, once(socket.resume(), "close", { signal: AbortSignal.timeout(30_000) })]);
    await pool.end();
  });
}
