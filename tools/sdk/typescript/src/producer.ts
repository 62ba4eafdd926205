/** Sends the requests of a `Schedule`. A request outlives a caller whose signal is aborted. */

import { AsyncResource } from "node:async_hooks";
import { delayedResult, isDelayed, MAX_OPERATIONS, pushOperation, type TimerResult, TIMERS_PATH } from "./delays.js";
import { hasReason, Rejected, Rerouted, Unavailable } from "./errors.js";
import { CONNECT_SECONDS } from "./http.js";
import type { MessageHeaders, Push, PushResult } from "./messages.js";
import { type Nodes } from "./nodes.js";
import { type Channel, Destination, type Entry, type Outcome, Schedule, SLOW_SECONDS } from "./schedule.js";
import { type KnownMap, ownerOfMessage, taggedId } from "./shards.js";
import { now, onAbort, sleep } from "./time.js";
import { hasContext } from "./tracing.js";
import { backOff, RESPONSE_SECONDS, type Transport } from "./transport.js";

/** A resend that meets a full queue keeps its turn for this long, which limits the rate of such requests. */
const REST_SECONDS = 0.05;

type Stored = {
  message_id: string;
  transaction_id: string;
  offset: number | null;
  status: string;
  partition?: string;
  payloadDiffers?: boolean | null;
};

/** A message whose `data` is JSON text. */
export type Encoded = Push & {
  data: string;
  partition: string;
  transactionId: string;
  hasGeneratedId: boolean;
  /** Set when it is stored. */
  result?: PushResult;
};

function encode(pushes: Encoded[], context?: MessageHeaders): string {
  let [items, address] = ["", ""];
  let previous: Encoded | undefined;
  for (const push of pushes) {
    const { queue, partition, transactionId, data } = push;
    const headers = context && !hasContext(push) ? { ...push.headers, ...context } : push.headers;
    if (items) items += ",";
    if (isDelayed(push)) {
      items += `${JSON.stringify(pushOperation(push)).slice(0, -1)},"data":${data}`;
    } else {
      if (queue !== previous?.queue || partition !== previous.partition)
        address = `{"queue":${JSON.stringify(queue)},"partition":${JSON.stringify(partition)},"transactionId":`;
      previous = push;
      items += `${address}${JSON.stringify(transactionId)},"payload":${data}`;
    }
    items += headers && Object.keys(headers).length ? `,"headers":${JSON.stringify(headers)}}` : "}";
  }
  return items;
}

/** Sends either delayed messages or immediate ones, because they have different routes. */
export class Producer {
  readonly #waiting = new Map<Entry, { resolve(outcome: Outcome): void; scope: AsyncResource }>();
  readonly #schedule: Schedule;
  readonly #destinations = new WeakMap<Nodes, Destination>();
  #timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly retryFor: number,
    private readonly delayed: boolean,
  ) {
    this.#schedule = new Schedule(
      // The callers that are runnable join the request before it is filled.
      (entry, channel) =>
        this.#waiting.get(entry)?.scope.runInAsyncScope(() => process.nextTick(() => void this.#send(channel))),
      (entry, outcome) => this.#waiting.get(entry)?.resolve(outcome),
      delayed ? MAX_OPERATIONS : undefined,
    );
  }

  /**
   * Stores the messages of one call with the trace context `context`, and sets their results.
   *
   * Each shard's part has its position when this returns its promise, which settles after all parts have ended.
   */
  store(pushes: Encoded[], context?: MessageHeaders, signal?: AbortSignal, original?: Entry): Promise<void> {
    const { map } = this.transport.deployment;
    if (!map) return this.#storePart(0, pushes, context, signal, original);
    const parts = new Map<number, Encoded[]>();
    for (const push of pushes) {
      if (push.hasGeneratedId) push.transactionId = taggedId(map, push);
      const shard = ownerOfMessage(map, push);
      if (!parts.get(shard)?.push(push)) parts.set(shard, [push]);
    }
    const storing = Array.from(parts, ([shard, part]) => this.#storePart(shard, part, context, signal, original));
    return Promise.allSettled(storing).then(async () => void (await Promise.all(storing)));
  }

  #destination(shard: number): Destination {
    const { deployment } = this.transport;
    const nodes = deployment.nodes(shard);
    let destination = this.#destinations.get(nodes);
    if (!destination || destination.map !== deployment.map)
      this.#destinations.set(nodes, (destination = new Destination(deployment.map, shard, nodes)));
    return destination;
  }

  async #storePart(
    shard: number,
    pushes: Encoded[],
    context?: MessageHeaders,
    signal?: AbortSignal,
    original?: Entry,
  ): Promise<void> {
    const { transport } = this;
    const resendUntil = original?.resendUntil ?? now() + this.retryFor;
    const entry = this.#schedule.add(this.#destination(shard), pushes, encode(pushes, context), resendUntil, original);
    try {
      for (let failures = 0; ;) {
        try {
          // The token function may depend on the caller's context.
          const token = transport.hasToken ? await transport.token(signal) : undefined;
          const results = await this.#submit(entry, token, failures > 0, signal);
          pushes.forEach((push, index) => ((push.result = results[index]!).partition ??= push.partition || "Default"));
          return;
        } catch (error) {
          signal?.throwIfAborted();
          // Not awaited, so that this entry is removed as soon as its parts have taken its position.
          if (error instanceof Rerouted) return this.store(pushes, context, signal, entry);
          if (context && hasReason(error, "bad_headers")) {
            // Tracing must not fail a push.
            [entry.items, context] = [encode(pushes), undefined];
            continue;
          }
          const neverFits = error instanceof Rejected && error.neverFits;
          if (neverFits || !transport.mayResend(error) || now() >= entry.resendUntil) throw error;
          transport.warn(error);
        }
        await backOff(++failures, signal);
      }
    } finally {
      this.#schedule.remove(entry);
    }
  }

  async #submit(entry: Entry, token: string | undefined, alone: boolean, signal?: AbortSignal): Promise<PushResult[]> {
    const ended = new Promise<Outcome>((resolve) =>
      this.#waiting.set(entry, { resolve, scope: new AsyncResource("CombPush") }),
    );
    this.#timer ??= setInterval(() => this.#checkAll(), SLOW_SECONDS * 1000).unref();
    this.#schedule.submit(entry, token, alone);
    const unlisten = onAbort(signal, () => this.#withdraw(entry, "aborted"));
    const outcome = await ended;
    unlisten();
    this.#waiting.delete(entry);
    if (!Array.isArray(outcome)) throw outcome;
    return outcome;
  }

  #withdraw(entry: Entry, cause: string): void {
    this.#schedule.remove(entry);
    const { map, shard, nodes } = entry.destination;
    const label = map?.rules.length ? `shard ${shard}: ` : "";
    this.#waiting.get(entry)?.resolve(new Unavailable(`${label}no response from ${nodes.current}: ${cause}`));
  }

  /** Lets waiting calls pass a slow request. Ends each when a request of its own would have timed out. */
  #checkAll(): void {
    if (!this.#waiting.size) {
      clearInterval(this.#timer);
      this.#timer = undefined;
    }
    for (const entry of this.#waiting.keys()) {
      const expired = now() - (CONNECT_SECONDS + RESPONSE_SECONDS) * entry.destination.nodes.urls.length;
      if (entry.resendUntil > expired) this.#schedule.offer(entry);
      else this.#withdraw(entry, "timed out");
    }
  }

  async #post(entries: Entry[], { token, destination }: Channel): Promise<PushResult[]> {
    const items = entries.map(({ items }) => items).join();
    // Messages are sent only under the map that chose their shard and their ids.
    const route = (map: KnownMap) => {
      if (map !== destination.map) throw new Rerouted();
      return destination.shard;
    };
    const queues = destination.map && entries.flatMap(({ pushes }) => pushes.map(({ queue }) => queue));
    // A small push on a dead connection must fail in time for a resend.
    const limits = { retryFor: 0, token, route, queues, timeout: RESPONSE_SECONDS / (items.length < 2 ** 20 ? 3 : 1) };
    const post = <T>(path: string, name: string) =>
      this.transport.send<T>("POST", path, `{"${name}":[${items}]}`, limits);
    if (this.delayed) {
      const { results } = await post<{ results: TimerResult[] }>(TIMERS_PATH, "operations");
      return results.map(delayedResult);
    }
    const results = await post<Stored[]>("/api/v1/push", "items");
    return (Array.isArray(results) ? results : []).map((result) => ({
      messageId: result.message_id,
      transactionId: result.transaction_id,
      offset: result.offset ?? -1,
      partition: result.partition,
      duplicate: result.status === "duplicate",
      payloadDiffers: result.payloadDiffers ?? false,
    }));
  }

  async #send(channel: Channel): Promise<void> {
    const request = this.#schedule.take(channel);
    let outcome: Outcome;
    try {
      outcome = request.messages ? await this.#post(request.entries, channel) : [];
      if (outcome.length !== request.messages)
        throw new Rejected(201, "error", "unexpected response to a push; check that the URL leads to Comb");
    } catch (error) {
      outcome = error as Error;
      const isEarlyResend = channel.resends && request.entries.some(({ resendUntil }) => now() < resendUntil);
      if (error instanceof Rejected && error.status === 429 && isEarlyResend) await sleep(REST_SECONDS);
    }
    this.#schedule.finish(request, outcome);
  }
}
