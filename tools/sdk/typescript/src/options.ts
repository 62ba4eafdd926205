/** What an application passes to a worker, and what its functions receive. */

import { types } from "node:util";
import * as is from "./checks.js";
import { type Json } from "./json.js";
import type { Message, MessageHeaders, ResultId } from "./messages.js";

export const DEFAULT_BATCH = 10;
export const DEFAULT_LEASE_SECONDS = 30;
export const DEFAULT_CONSUMER_SECONDS = 3600;
export const DEFAULT_EFFECT_SECONDS = 30;

type Awaitable<T> = T | PromiseLike<T>;

/** The last argument of a handler, a lookup, and a confirmed or failed step. */
export interface Call<M extends Message | undefined = Message> {
  /** Aborted at the timeout, and when a shutdown runs out of time. Pass it to everything that waits. */
  readonly signal: AbortSignal;
  /** The message as it was delivered. A lookup has none if the daemon no longer retains it. */
  readonly message: M;
  readonly headers: MessageHeaders;
  /** The number of the effect's attempt, or of the delivery if no attempts are recorded. The first is 1. */
  readonly attempt: number;
  /** The time until the timeout. */
  readonly remainingSeconds: number;
  /** Throws after the timeout, even if the event loop was blocked. Call it before a client that takes no signal. */
  readonly check: () => void;
  /** Reports that the work is advancing, which `lease.requireProgress` needs for each lease extension. */
  readonly progress: () => void;
  /** Records an effect's result in the background, even after its handler has ended. */
  readonly record: (resultId: ResultId) => void;
}

export interface SubscriptionOptions<T = unknown> {
  group?: string;
  /** Validates and converts the payload. If it throws, the message is dead-lettered. */
  decode?: (data: unknown) => T;
  /** The time until `call.signal` is aborted. Default: 30 for an effect, and an hour for a consumer. */
  timeoutSeconds?: number;
  /** Whether a new group also handles the existing messages. Required if another group has finished some. */
  start?: "all" | "new";
  /** Partitions processed at the same time. Default: 8. */
  concurrency?: number;
  /** Maximum messages per pop. Default: 10, and up to 200 while the handler is fast. */
  batch?: number;
  /** The time until the messages of a crashed worker are released. Default: 30. */
  leaseSeconds?: number;
  /** The first retry delay, which doubles up to a minute. Default: the queue's, or delays that span five minutes. */
  backoffSeconds?: number | null;
}

export interface ConsumerOptions<T = unknown> extends SubscriptionOptions<T> {
  /** Receives each message at least once. An error fails the message; see also `Retry` and `DeadLetter`. */
  handler: (message: Message<T>, call: Call) => unknown;
}

export interface BatchConsumerOptions<T = unknown> extends SubscriptionOptions<T> {
  /**
   * Receives one or more consecutive messages of one partition. `call.message` is the first.
   *
   * Throw `MessageFailed` to name the one that failed. After any other error, they are passed again one at a time.
   */
  handler: (messages: Message<T>[], call: Call) => unknown;
}

export interface EffectOptions<T = unknown> extends SubscriptionOptions<T> {
  group: string;
  /**
   * Causes the effect and returns its result id. `key` is the same for every attempt.
   *
   * Throw `NoEffect` if the provider certainly did nothing. After any other error the outcome is unknown, and the
   * handler is not called again until the lookup or an operator finds that the effect did not happen.
   */
  handler: (data: T, key: string, call: Call) => Awaitable<ResultId>;
  /**
   * Resolves unknown outcomes. Return the result id, or all ids with this key to reveal a double effect.
   * `null` or `[]` means that the effect did not happen, and allows another attempt. Throw if you cannot tell.
   * `call` is a `Call<Message | undefined>`.
   */
  // eslint-disable-next-line @typescript-eslint/no-explicit-any -- a lookup may also declare `Call<undefined>`
  lookup?: (key: string, call: Call<any>) => Awaitable<ResultId | readonly ResultId[] | null>;
  /** Commits a confirmed effect locally. It is retried until it succeeds, so it must be idempotent. */
  confirmed?: (message: Message<T>, resultId: string, call: Call) => unknown;
  /**
   * Acts on an operation that failed without an effect, whoever ended it. It is retried until it succeeds, so it must
   * be idempotent. If it returns a string, that is recorded as the id of a compensation. A number is not.
   */
  failed?: (message: Message<T>, reason: string, call: Call) => unknown;
  /** The time after the timeout in which the provider may still act, or its search may lag. Default: 120. */
  graceSeconds?: number;
  /** The system that issues the result ids. */
  source?: string;
  /** Whether an unknown outcome blocks its partition. Default: with a lookup, in partitions that the producer named. */
  ordered?: boolean;
  /** The handler is safe to run twice, so no attempt is recorded and every failure is retried. */
  repeatable?: boolean;
  /** The handler stores the work for a relay, and returns a reference to it. Implies `repeatable`. */
  handoff?: boolean;
  /** Further fields of the contract, which is created if the group has none. */
  contract?: Json;
  /** Change an existing contract to match these options. */
  updateContract?: boolean;
  /** Unknown outcomes in a row after which the worker only probes. Default: 5. 0 never pauses. */
  pauseAfter?: number;
}

export const CONSUMER_CHECKS: Record<keyof ConsumerOptions, is.Check> = {
  handler: is.required(is.callback),
  group: is.text,
  decode: is.rule("a synchronous function", (value) => !is.callback(value) && !types.isAsyncFunction(value)),
  timeoutSeconds: is.seconds(0.001),
  start: is.rule("'all' or 'new'", (value) => value === "all" || value === "new"),
  concurrency: is.count(1),
  batch: is.count(1),
  leaseSeconds: is.count(1),
  backoffSeconds: (value) => is.seconds(0)(value ?? undefined),
};

export const EFFECT_CHECKS: Record<keyof EffectOptions, is.Check> = {
  ...CONSUMER_CHECKS,
  group: is.required(is.name),
  lookup: is.callback,
  confirmed: is.callback,
  failed: is.callback,
  graceSeconds: is.seconds(0),
  source: is.name,
  ordered: is.flag,
  repeatable: is.flag,
  handoff: is.flag,
  contract: is.object,
  updateContract: is.flag,
  pauseAfter: is.count(0),
};
