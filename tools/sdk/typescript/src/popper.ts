/** The pops of a `Client`. The shards of a spread queue take turns. */

import { segment } from "./checks.js";
import type { PopOptions } from "./client.js";
import { MAP_PATH } from "./deployment.js";
import { Rerouted } from "./errors.js";
import { type Message, parseMessages, type Pop, query } from "./messages.js";
import { isSpread, shardsOf } from "./shards.js";
import { agreeOnStart, oneOf, registerPath } from "./spread.js";
import { now } from "./time.js";
import { backOff, type Transport } from "./transport.js";

/** How long a pop waits at one shard before it tries the next. */
const TURN_SECONDS = 0.1;
const PROBE_SECONDS = 1;
const MAX_GROUPS = 4096;

export function popQuery(
  { group = "", batch = 1, waitSeconds, leaseSeconds = 0, reserve = false }: PopOptions,
  start = "all",
): string {
  const wait = waitSeconds ? { wait: true, timeout: Math.ceil(waitSeconds * 1000) } : {};
  return query({ consumerGroup: group, batch, leaseSeconds, reserve, subscriptionMode: start, ...wait });
}

export class Popper {
  /** The start of each group, and the shards that have it. */
  readonly #groups = new Map<string, { start: string; shards: Set<number> }>();
  #nextProbe = 0;

  constructor(
    private readonly transport: Transport,
    private readonly retryFor: number,
  ) {}

  async pop(queue: string, options: PopOptions): Promise<Message[]> {
    segment(queue);
    const { map } = this.transport.deployment;
    if (isSpread(map, queue)) return this.#popAny(queue, options);
    return this.#popAt(queue, shardsOf(map, queue)[0]!, options, this.retryFor).catch((error: unknown) => {
      if (error instanceof Rerouted) return this.pop(queue, options);
      throw error;
    });
  }

  async #popAt(queue: string, shard: number, options: PopOptions, retryFor: number): Promise<Message[]> {
    const { transport } = this;
    const route = oneOf((map) => shardsOf(map, queue), transport.deployment.map, shard);
    const limits = { retryFor, route, queues: [queue], wait: options.waitSeconds, signal: options.signal };
    const { group } = options;
    if (group && isSpread(transport.deployment.map, queue)) {
      const path = registerPath(queue, group);
      if (this.#groups.size > MAX_GROUPS) this.#groups.clear();
      const known = this.#groups.get(path) ?? {
        start: await agreeOnStart(transport, queue, group, "all"),
        shards: new Set(),
      };
      this.#groups.set(path, known);
      if (!known.shards.has(shard)) await transport.request("POST", path, { start: known.start }, limits);
      known.shards.add(shard);
    }
    const path = `/api/v1/pop/queue/${segment(queue)}?${popQuery(options)}`;
    return parseMessages(await transport.request<Pop>("GET", path, null, limits), queue);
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

  /** Returns the messages of the first shard that has some. Fails only if no shard responds. */
  async #popAny(queue: string, options: PopOptions): Promise<Message[]> {
    const { transport } = this;
    const { map } = transport.deployment;
    const [waitUntil, retryUntil] = [now() + (options.waitSeconds ?? 0), now() + this.retryFor];
    const shards = shardsOf(map, queue);
    for (let round = 0; ; round++) {
      const healthy = this.#healthy(shards);
      const remaining = healthy.length ? healthy : [...shards];
      const errors: unknown[] = [];
      const { length } = remaining;
      while (remaining.length) {
        const [shard] = remaining.splice(Math.floor(Math.random() * remaining.length), 1);
        const waitSeconds = round && Math.max(0, Math.min(TURN_SECONDS, waitUntil - now()));
        try {
          const messages = await this.#popAt(queue, shard!, { ...options, waitSeconds }, 0);
          if (messages.length) return messages;
        } catch (error) {
          if (!transport.mayResend(error)) throw error;
          transport.warn(error);
          errors.push(error);
        }
      }
      if (errors.length < length) {
        if (now() >= waitUntil) return [];
      } else if (now() >= retryUntil) throw errors[0];
      else await backOff(round + 1, options.signal);
    }
  }
}
