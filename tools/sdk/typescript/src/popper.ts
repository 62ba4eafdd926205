/** The pops of a `Client`. The shards of a spread queue take turns. */

import { segment } from "./checks.js";
import type { PopOptions } from "./client.js";
import { MAP_PATH } from "./deployment.js";
import { Rerouted } from "./errors.js";
import { UNCOUNTED_SECONDS } from "./lease.js";
import { ackItem, type Message, parseMessages, type Pop, query } from "./messages.js";
import { isSpread, shardsOf } from "./shards.js";
import { agreeOnStart, oneOf, registerPath, skip } from "./spread.js";
import { Job, now } from "./time.js";
import { backOff, type Transport } from "./transport.js";

/** How long a pop waits at one shard before it tries the next. */
const TURN_SECONDS = 0.1;
const PROBE_SECONDS = 1;
const MAX_GROUPS = 4096;

/** The start of a group, and the shards that have it. */
type Group = { path: string; start: string; shards: Set<number> };

export function popQuery({ group = "", batch, waitSeconds, leaseSeconds = 0, reserve = false }: PopOptions): string {
  const wait = waitSeconds ? { wait: true, timeout: Math.ceil(waitSeconds * 1000) } : {};
  return query({ consumerGroup: group, batch, leaseSeconds, reserve, ...wait });
}

export class Popper {
  readonly #groups = new Map<string, Group>();
  /** The time that a shard took for its latest messages. The next pop allows for it, or none would get them. */
  readonly #latency = new Map<number, number>();
  #nextProbe = 0;

  constructor(
    private readonly transport: Transport,
    private readonly retryFor: number,
  ) {}

  async pop(queue: string, options: PopOptions): Promise<Message[]> {
    segment(queue);
    const { map } = this.transport.deployment;
    if (isSpread(map, queue)) {
      const pending = new Map<number, Job<Message[]>>();
      return this.#popAny(queue, options, pending).finally(() => {
        for (const [shard, job] of pending) this.#giveBack(shard, job).catch(() => {});
      });
    }
    return this.#popAt(queue, shardsOf(map, queue)[0]!, options, this.retryFor).catch((error: unknown) => {
      if (error instanceof Rerouted) return this.pop(queue, options);
      throw error;
    });
  }

  async #group(queue: string, name: string): Promise<Group> {
    const path = registerPath(queue, name);
    if (this.#groups.size > MAX_GROUPS) this.#groups.clear();
    const group = this.#groups.get(path) ?? {
      path,
      start: await agreeOnStart(this.transport, queue, name, "all"),
      shards: new Set(),
    };
    this.#groups.set(path, group);
    return group;
  }

  async #popAt(queue: string, shard: number, options: PopOptions, retryFor: number, group?: Group): Promise<Message[]> {
    const { transport } = this;
    const route = oneOf((map) => shardsOf(map, queue), transport.deployment.map, shard);
    const limits = { retryFor, route, queues: [queue], wait: options.waitSeconds, signal: options.signal };
    const due = now() + (options.waitSeconds ?? 0);
    if (group && !group.shards.has(shard)) await transport.request("POST", group.path, { start: group.start }, limits);
    group?.shards.add(shard);
    const path = `/api/v1/pop/queue/${segment(queue)}?${popQuery({ ...options, batch: options.batch ?? 1 })}&subscriptionMode=all`;
    const messages = parseMessages(await transport.request<Pop>("GET", path, null, limits), queue);
    this.#latency.set(shard, messages.length && Math.max(0, now() - due));
    return messages;
  }

  /** Returns the messages of a pop that its caller has left. If that fails, their lease expires. */
  async #giveBack(shard: number, job: Job<Message[]>): Promise<void> {
    const [first] = await job.result;
    if (!first) return;
    const body = { consumerGroup: first.group, ...ackItem(first, "retry", undefined, UNCOUNTED_SECONDS) };
    await this.transport.request("POST", "/api/v1/ack", body, { retryFor: 0, route: () => shard });
  }

  /** Leaves out the shards that have failed, and probes them in the background, because a pop may take long to fail. */
  #healthy(shards: number[]): number[] {
    const { failing } = this.transport.deployment;
    if (failing.size && now() >= this.#nextProbe) {
      this.#nextProbe = now() + PROBE_SECONDS;
      for (const shard of failing) {
        const limits = { retryFor: 0, route: () => shard, signal: AbortSignal.timeout(3 * PROBE_SECONDS * 1000) };
        this.transport.request("GET", MAP_PATH, null, limits).catch(() => {});
      }
    }
    return shards.filter((shard) => !failing.has(shard));
  }

  /** Returns the messages of the first shard that has some. Fails only if all shards do. `pending` has the slow pops. */
  async #popAny(queue: string, options: PopOptions, pending: Map<number, Job<Message[]>>): Promise<Message[]> {
    const { transport } = this;
    const { map } = transport.deployment;
    const [waitUntil, retryUntil] = [now() + (options.waitSeconds ?? 0), now() + this.retryFor];
    const shards = shardsOf(map, queue);
    const failed = new Set<number>();
    for (let round = 0; ; round++) {
      const healthy = this.#healthy(shards);
      const remaining = [...new Set([...(healthy.length ? healthy : shards), ...pending.keys()])];
      const errors: unknown[] = [];
      let hasResponse = false;
      while (remaining.length) {
        const shard = remaining.splice(Math.floor(Math.random() * remaining.length), 1)[0]!;
        const waitSeconds = round && Math.max(0, Math.min(TURN_SECONDS, waitUntil - now()));
        try {
          let job = pending.get(shard);
          if (!job) {
            const group = options.group ? await this.#group(queue, options.group) : undefined;
            pending.set(shard, (job = new Job(() => this.#popAt(queue, shard, { ...options, waitSeconds }, 0, group))));
            await job.ended.wait(waitSeconds + transport.deployment.skipAfter(shard) + (this.#latency.get(shard) ?? 0));
          }
          if (!job.ended.isSet) {
            skip(transport, shard);
            continue;
          }
          pending.delete(shard);
          const messages = await job.result;
          if (messages.length) return messages;
          hasResponse = true;
        } catch (error) {
          if (!transport.mayResend(error)) throw error;
          transport.warn(error);
          errors.push(error);
          failed.add(shard);
        }
      }
      if (hasResponse) {
        if (now() >= waitUntil) return [];
      } else if (errors.length && now() >= retryUntil && [...pending.keys()].every((shard) => failed.has(shard)))
        throw errors[0];
      else await backOff(round + 1, options.signal);
    }
  }
}
