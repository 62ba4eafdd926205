/** Routing, and the methods of `Client` that the tests common to all libraries do not call. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect as dial, createServer } from "node:net";
import { test, type TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Client, type Message, Unavailable, Worker } from "comb-worker";
import { Daemon, loseResponse } from "comb-worker/testing";
import type * as Shards from "../dist/shards.js";
import { deferred, until } from "./support.js";

// The package does not export this module.
const { ownerOfKey, ownerOfMessage, routingKey, shardOfId, slot, taggedId } = (await import(
  new URL("../../dist/shards.js", import.meta.url).href
)) as typeof Shards;

const rules = [
  { prefix: "orders", shards: [0, 1] },
  { prefix: "jobs", shards: [1, 0], autoPartitions: true },
  { prefix: "pinned", shards: [1] },
];
// Partitions of shard 0 and of shard 1.
const [A, B] = ["order-4714", "c9"];
const logger = { info() {}, warn() {}, error() {} };

async function deploy(t: TestContext) {
  const daemons = await Promise.all([Daemon.start(), Daemon.start()]);
  t.after(() => Promise.all(daemons.map((daemon) => daemon.close())));
  const shards = [];
  for (const { client, url } of daemons)
    shards.push({ id: (await client.request<{ id: string }>("GET", "/api/v1/shards")).id, urls: [url] });
  const map = { deployment: "shop", version: 1, shards, rules };
  for (const [shard, { client }] of daemons.entries()) await client.request("PUT", "/api/v1/shards", { shard, map });
  return { daemons, map, connect: () => new Client({ url: daemons[0].url, retryForSeconds: 0, logger }) };
}

test("names are routed as in the daemon", () => {
  assert.deepEqual(["c9", "order-4711", "Default", "é客"].map(slot), [659, 463, 323, 625]);
  assert.deepEqual(["a{b}{c}", "{}{c}", "}{a{b}", "{a", "a}"].map(routingKey), ["b", "{}{c}", "a{b", "{a", "a}"]);
  assert.deepEqual(["17", `${(63n << 48n) + 1n}`, `${(63n << 48n) - 1n}`].map(shardOfId), [0, 63, 62]);
  const map = { deployment: "shop", version: 1, shards: [], rules };
  for (const [queue, partition, owner, id] of [
    ["orders.eu", B, 1, `{${B}}${A}`],
    ["orders", `x{${A}}`, 0, A],
    ["orders", "Default-3", ownerOfKey(map, "orders", "Default"), `{Default}${A}`],
    ["jobs", "", 1, A],
    ["jobs", B, 0, `{${B}}${A}`],
    ["pinned", A, 1, A],
    ["mail", B, 0, A],
  ] as const) {
    const message = { queue, partition, transactionId: A };
    assert.deepEqual([ownerOfMessage(map, message), taggedId(map, message)], [owner, id], `${queue} ${partition}`);
  }
  assert.equal(taggedId(map, { queue: "orders", partition: "a}", transactionId: A }), A);
});

test("pops, acks and requests reach their shard, also while another one is down", async (t) => {
  const { daemons, connect } = await deploy(t);
  const client = connect();
  await client.pushMany([A, B].map((partition) => ({ queue: "orders", partition, data: partition })));
  const pop = () => client.pop<string>("orders", { group: "g" });
  const messages = [...(await pop()), ...(await pop())];
  assert.deepEqual(messages.map(({ data }) => data).sort(), [B, A]);
  for (const message of messages) assert.equal((await connect().ack(message)).success, true);
  assert.deepEqual(await pop(), []);

  const push = (...queues: string[]) =>
    connect().request("POST", "/api/v1/push", { items: queues.map((queue) => ({ queue, payload: 1 })) });
  await push("pinned");
  await assert.rejects(push("pinned", "mail"), { code: "wrong_shard" });
  assert.equal((await connect().pop("pinned", { batch: 10 })).length, 1);

  const key = "0".repeat(32);
  await assert.rejects(client.operation(key), { code: "no_such_operation" });
  await daemons[1].kill();
  await assert.rejects(client.operation(key), Unavailable);
  const waiting = client.pop("orders", { group: "g", waitSeconds: 20 });
  await client.push("orders", "late", { partition: A });
  assert.equal((await waiting)[0]?.data, "late");
  await daemons[1].restart();
  await connect().push("orders", "back", { partition: B });
  await until(async () => (await pop())[0]?.data === "back");
});

/** A deployment in which `before` runs ahead of each request to shard 1. */
async function deployWithDelay(t: TestContext, before: (request: Buffer) => Promise<unknown> | undefined) {
  const { daemons, map, connect } = await deploy(t);
  const proxy = createServer((near) => {
    const far = dial(Number(new URL(daemons[1].url).port), "127.0.0.1");
    near.on("data", (data) => void Promise.resolve(before(data)).then(() => far.write(data)));
    for (const socket of [near, far]) socket.on("error", () => {}).on("close", () => [near.destroy(), far.destroy()]);
    far.pipe(near);
  }).listen(0, "127.0.0.1");
  await once(proxy, "listening");
  t.after(() => proxy.close());
  map.shards[1]!.urls = [`http://127.0.0.1:${(proxy.address() as AddressInfo).port}`];
  for (const [shard, { client }] of daemons.entries())
    await client.request("PUT", "/api/v1/shards", { shard, map: { ...map, version: 2 } });
  const client = connect();
  await client.pushMany([A, B].map((partition) => ({ queue: "orders", partition, data: partition })));
  return { client, daemons, map, connect };
}

test("a frozen shard holds up no pop, and keeps its messages", async (t) => {
  const thawed = deferred<void>();
  let isFrozen = false;
  const { client } = await deployWithDelay(t, () => (isFrozen ? thawed.promise : undefined));
  // Less than the timeout of a request.
  const pop = () => client.pop<string>("orders", { leaseSeconds: 600, signal: AbortSignal.timeout(15_000) });
  isFrozen = true;
  assert.equal((await pop())[0]?.data, A);
  assert.deepEqual(await pop(), []);
  thawed.resolve();
  await until(async () => (await pop())[0]?.data === B);
});

test("a slow shard still serves its messages", async (t) => {
  let isSlow = false;
  const { client } = await deployWithDelay(t, () => (isSlow ? setTimeout(2500) : undefined));
  await client.push("orders", 0, { partition: B, transactionId: "x", delaySeconds: 3600 });
  isSlow = true;
  const popped = until(async () => (await client.pop("orders", { leaseSeconds: 600 }))[0]?.data === B);
  assert.equal(await client.cancel("orders", "x"), true);
  await popped;
});

test("a new client prefers the newer map of another shard to that of a replaced one", async (t) => {
  // A shard that heard of its replacement from a peer would send the newer map itself.
  const withhold = (request: Buffer) => (request.includes("/shards/peer") ? new Promise(() => {}) : undefined);
  const { daemons, map, connect } = await deployWithDelay(t, withhold);
  const replacement = await Daemon.start();
  t.after(() => replacement.close());
  const { id } = await replacement.client.request<{ id: string }>("GET", "/api/v1/shards");
  // The replaced shard 0 still serves version 2.
  const newer = { ...map, version: 3, shards: [{ id, urls: [replacement.url] }, map.shards[1]] };
  for (const version of [1, 2, 3])
    await replacement.client.request("PUT", "/api/v1/shards", { shard: 0, map: { ...newer, version } });
  await daemons[1].client.request("PUT", "/api/v1/shards", { shard: 1, map: newer });
  await connect().push("mail", 1);
  assert.equal((await fetch(`${replacement.url}/api/v1/pop/queue/mail`)).status, 200);
});

test("a test runs a worker until every shard is idle", async (t) => {
  const { daemons, connect } = await deploy(t);
  await connect().pushMany([A, B].map((partition) => ({ queue: "orders", partition, data: partition })));
  const charged = new Map<string, unknown>();
  const worker = new Worker({ logger }).effect("orders", {
    group: "g",
    handler: (data, key) => charged.set(key, data) && key,
    lookup: (key) => (charged.has(key) ? key : null),
  });
  await daemons[1].runUntilIdle(worker, { faults: [loseResponse({ times: 2 })] });
  assert.deepEqual([...charged.values()].sort(), [B, A]);
  for (const key of charged.keys()) assert.equal((await connect().statement(key)).complete, true);
});

test("an effect that waits for its shard lends its capacity to another shard", async (t) => {
  const { daemons, connect } = await deploy(t);
  const client = connect();
  await client.pushMany(["b1", "b2"].map((data) => ({ queue: "orders", partition: B, data })));
  const calls: unknown[] = [];
  const proceed = deferred<void>();
  const worker = new Worker(client).effect("orders", {
    group: "g",
    concurrency: 1,
    async handler(data, key) {
      calls.push(data);
      if (data === "b1") await daemons[1].kill();
      if (data === "a") await proceed.promise;
      return key;
    },
    confirmed: ({ data }: Message) => calls.push(`confirmed ${String(data)}`),
  });
  const running = worker.run({ processSignals: false });
  t.after(() => worker.stop());
  await until(() => calls.length);
  await client.push("orders", "a", { partition: A });
  await until(() => calls.includes("a"));
  await daemons[1].restart();
  await until(confirmations);
  assert.deepEqual(calls, ["b1", "a"]);
  proceed.resolve();
  await until(() => calls.includes("confirmed b2"));
  worker.stop();
  await running;

  async function confirmations() {
    const response = await fetch(`${daemons[1].url}/api/v1/operations?queue=orders&state=effect_confirmed`);
    return ((await response.json()) as { operations: unknown[] }).operations.length;
  }
});
