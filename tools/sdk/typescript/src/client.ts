/** Individual requests to the daemon. */

import * as is from "./checks.js";
import { checkOptions, segment } from "./checks.js";
import { Claim } from "./claim.js";
import { isDelayed, MAX_OPERATIONS, withdraw } from "./delays.js";
import { withDoubt } from "./doubt.js";
import { CombError, ConfigurationError, hasCode, Rejected, Unavailable, withResults } from "./errors.js";
import { uuid7 } from "./ids.js";
import { type Json, stringify } from "./json.js";
import { type Logger, show } from "./log.js";
import { ackItem } from "./messages.js";
import type { AckResult, AckStatus, Message, MessageHeaders, Operation, Push, PushResult } from "./messages.js";
import { Popper } from "./popper.js";
import { type Encoded, Producer } from "./producer.js";
import { shardOfId, shardsInUse } from "./shards.js";
import { search } from "./spread.js";
import { isTracing, sending } from "./tracing.js";
import { Transport } from "./transport.js";

const FAILURES = ["failed", "retry", "dlq"];
// With the other names that the daemon has for "completed".
const ACK_STATUSES = [...FAILURES, "completed", "success", "acked", "ok", null];
const WRITE_PATHS = /^\/api\/v1\/(push|transaction|kv)($|\?)/;

function refuseResend(): never {
  throw new Unavailable(
    "the request may have been committed, and a resend would repeat a push without a transactionId or an incr; " +
      "give each push an id, or guard the request with a required putIfAbsent",
  );
}

/** Whether a push, a transaction or a batch of keys has a part that a resend repeats, and no guard. */
function repeatsWhenResent(body: unknown): boolean {
  type Part = Record<string, unknown>;
  const listed = (parent: unknown, ...names: string[]) =>
    (Array.isArray(parent) ? [parent] : names.map((name) => (parent as Part | undefined)?.[name]))
      .flatMap((each) => (Array.isArray(each) ? (each as unknown[]) : []))
      .filter((it): it is Part => typeof it === "object" && it !== null);
  const operations = listed(body, "operations", "kv");
  const items = [body, ...operations].flatMap((parent) => listed(parent, "items"));
  const ids = items.filter((item) => "queue" in item).map((item) => Boolean(item.transactionId));
  // In a transaction, one duplicate rolls back everything.
  const isGuarded = operations.some((it) => Boolean(it.required)) || (operations.length > 0 && ids.includes(true));
  return !isGuarded && (ids.includes(false) || operations.some((it) => it.op === "incr"));
}

export interface ClientOptions {
  /** One daemon, or the nodes of a cluster. Default: COMB_URL, or the local daemon. */
  url?: string | readonly string[];
  /** A bearer token, or a function that is called for each request. Default: COMB_TOKEN or COMB_TOKEN_FILE. */
  token?: string | (() => string | Promise<string>);
  /** PEM certificates to trust instead of Node's. Default: COMB_CA_CERT. */
  caFile?: string;
  /** A client certificate. Default: COMB_CLIENT_CERT. */
  certFile?: string;
  /** Its private key. Default: COMB_CLIENT_KEY, or `certFile`. */
  keyFile?: string;
  /** How long a request that fails temporarily is resent. Default: 30. A worker resends indefinitely. */
  retryForSeconds?: number;
  /** Default: standard error. */
  logger?: Logger;
}

export interface Abortable {
  /** Ends the request and its resends with the signal's reason. The request may still be committed. */
  signal?: AbortSignal;
}

export type PushOptions = Omit<Push, "queue" | "data"> & Abortable;

export interface PopOptions extends Abortable {
  group?: string;
  /** Maximum number of messages. Default: 1. */
  batch?: number;
  /** How long to wait for a message. Default: 0. */
  waitSeconds?: number;
  /** Default: the queue's lease time. */
  leaseSeconds?: number;
  /** Take ownership of the messages' operations. */
  reserve?: boolean;
}

const MESSAGE_CHECKS = {
  partition: is.text,
  transactionId: is.name,
  headers: is.rule(
    "a plain object of strings",
    (value) => is.isObject(value) && Object.values(value).every((each) => typeof each === "string"),
  ),
  delaySeconds: is.rule("a finite number of seconds", Number.isFinite),
  at: is.time,
};
const PUSH_OPTION_CHECKS = { ...MESSAGE_CHECKS, signal: is.signal };

/** @internal */
export const PUSH_CHECKS = {
  queue: is.required(is.name),
  data: (value: unknown) =>
    ["undefined", "function", "symbol"].includes(typeof value) ? "a JSON value, such as null" : undefined,
  ...MESSAGE_CHECKS,
};

const CONTENT_CHECKS = { queue: PUSH_CHECKS.queue, data: PUSH_CHECKS.data };

/** Makes a copy, because the caller may change its objects as soon as a push returns its promise. */
function encoded(queue: string, data: unknown, options: Omit<Push, "queue" | "data">): Encoded {
  const { partition = "Default", transactionId, delaySeconds, at } = options;
  if (at && delaySeconds !== undefined) throw new ConfigurationError("delaySeconds and at are both set; pass only one");
  const headers = withDoubt(options.headers);
  return {
    queue,
    partition,
    transactionId: transactionId ?? uuid7(),
    hasGeneratedId: !transactionId,
    data: stringify(data),
    headers: headers && { ...headers },
    delaySeconds,
    at: at && new Date(at),
    result: undefined,
  };
}

/** A connection pool for a daemon, a cluster or a deployment of shards. Idle connections do not keep the process alive. */
export class Client {
  /** @internal */
  readonly transport: Transport;
  readonly #retryFor: number;
  readonly #producer: Producer;
  readonly #delayedProducer: Producer;
  readonly #popper: Popper;

  constructor(urlOrOptions: string | readonly string[] | ClientOptions = {}) {
    const options = (is.isObject(urlOrOptions) ? urlOrOptions : { url: urlOrOptions }) as ClientOptions;
    checkOptions(options, {
      url: is.rule("a string or an array of strings", (value) => typeof value === "string" || Array.isArray(value)),
      token: is.rule("a string or a function", (value) => ["string", "function"].includes(typeof value)),
      caFile: is.text,
      certFile: is.text,
      keyFile: is.text,
      retryForSeconds: is.seconds(0),
      logger: is.rule("an object with the methods info, warn and error", (value) =>
        ["info", "warn", "error"].every((level) => typeof (value as Json | null)?.[level] === "function"),
      ),
    });
    this.transport = new Transport(options);
    is.checkCount(arguments.length, 1, "new Client({ url, ...options })");
    this.#retryFor = options.retryForSeconds ?? 30;
    this.#producer = new Producer(this.transport, this.#retryFor, false);
    this.#delayedProducer = new Producer(this.transport, this.#retryFor, true);
    this.#popper = new Popper(this.transport, this.#retryFor);
  }

  /** The configured URL in use: the leader's, if one is known. */
  get url(): string {
    return this.transport.deployment.configured.current;
  }

  /** Closes the connections. A later request opens new ones. Idle connections do not keep the process alive. */
  close(): void {
    this.transport.connections.close();
  }

  /**
   * Calls any route and returns its JSON. `path` is URL-encoded, and the request must be safe to resend.
   * A push without a transaction id or an `incr` is not resent after it may have been committed.
   *
   * With shards it goes to shard 0, and from there to the shard that owns its names. A listing covers only shard 0.
   */
  async request<T = unknown>(method: string, path: string, body?: unknown, options: Abortable = {}): Promise<T> {
    checkOptions(options, { signal: is.signal });
    if (!/^\/[!-~]*$/.test(path))
      throw new ConfigurationError(`the path ${show(path)} must start with a slash and be URL-encoded`);
    const isUnsafe = method.toUpperCase() === "POST" && WRITE_PATHS.test(path) && repeatsWhenResent(body);
    const limits = { retryFor: this.#retryFor, onDoubt: isUnsafe ? refuseResend : undefined, ...options };
    return this.transport.request(method, path, body, limits);
  }

  /**
   * Stores a message durably. Concurrent calls share requests, and those for one partition keep their order.
   *
   * It rejects data that `JSON.stringify` would silently change, such as `NaN`, a `Map`, a `Blob` or an `Error`. If the
   * transaction id is known with other data, it throws `Rejected` with the code `payload_differs`.
   * After an aborted `signal`, any part may have been stored.
   */
  async push(queue: string, data: unknown, pushOptions: PushOptions = {}): Promise<PushResult> {
    is.checkCount(arguments.length, 3, "push(queue, data, options)");
    checkOptions<PushOptions>(pushOptions, PUSH_OPTION_CHECKS);
    checkOptions({ queue, data }, CONTENT_CHECKS);
    return (await this.#send([encoded(queue, data, pushOptions)], pushOptions.signal))[0]!;
  }

  /**
   * Stores messages with one request. Those for the same partition are stored atomically and in order.
   *
   * Delayed messages follow in requests of their own, and each shard gets its own. After an error a part may
   * therefore be stored, which the error's `results` shows.
   */
  async pushMany(messages: Iterable<Push>, options: Abortable = {}): Promise<PushResult[]> {
    checkOptions(options, { signal: is.signal });
    const pushes = Array.from(messages, (push) => {
      checkOptions(push, PUSH_CHECKS);
      return encoded(push.queue, push.data, push);
    });
    return pushes.length ? this.#send(pushes, options.signal) : [];
  }

  #send(pushes: Encoded[], signal?: AbortSignal): Promise<PushResult[]> {
    const store = (context?: MessageHeaders) => this.#store(pushes, context, signal);
    return isTracing() ? sending(pushes, () => this.url, store) : store();
  }

  async #store(pushes: Encoded[], context?: MessageHeaders, signal?: AbortSignal): Promise<PushResult[]> {
    const delayed = pushes.filter(isDelayed);
    const immediate = delayed.length ? pushes.filter((push) => !isDelayed(push)) : pushes;
    try {
      // The immediate messages go first, to keep their position among concurrent calls.
      if (immediate.length) await this.#producer.store(immediate, context, signal);
      while (delayed.length) await this.#delayedProducer.store(delayed.splice(0, MAX_OPERATIONS), context, signal);
      const other = pushes.find(({ result }) => result?.payloadDiffers);
      const known = other && `${show(other.queue)} already has the transaction id ${show(other.transactionId)}`;
      if (known) throw new Rejected(409, "payload_differs", `${known} with other data; use another id`);
    } catch (error) {
      const results = pushes.map(({ result }) => (result?.payloadDiffers ? undefined : result));
      throw error instanceof CombError && results.some(Boolean) ? withResults(error, results) : error;
    }
    return pushes.map(({ result }) => result!);
  }

  /**
   * Cancels a delayed message, in any partition by default. Returns false if none with this id was pending.
   *
   * Throws `Unavailable` if it is not pending after a request without a response, which may have cancelled it.
   *
   * The call is rejected if several partitions or shards have the id. A copy on a shard that is down is not noticed. A
   * `write-only` token cannot read the shards first, so it cancels on each shard that has the id in one partition.
   */
  async cancel(
    queue: string,
    transactionId: string,
    options: Abortable & { partition?: string } = {},
  ): Promise<boolean> {
    checkOptions({ queue, transactionId }, { queue: is.required(is.name), transactionId: is.required(is.name) });
    checkOptions(options, { partition: is.text, signal: is.signal });
    const { partition, signal } = options;
    return withdraw(this.transport, { queue, txn: transactionId, partition }, { retryFor: this.#retryFor, signal });
  }

  /**
   * Leases messages. Unlike a worker, it does not renew the lease.
   *
   * With shards, it returns the messages of one shard. If a skipped shard delivers messages later, the client returns
   * them to the queue.
   */
  async pop<T = unknown>(queue: string, options: PopOptions = {}): Promise<Message<T>[]> {
    checkOptions(options, {
      group: is.text,
      batch: is.count(1),
      waitSeconds: is.seconds(0),
      leaseSeconds: is.count(0),
      reserve: is.flag,
      signal: is.signal,
    });
    return (await this.#popper.pop(queue, options)) as Message<T>[];
  }

  /** Acknowledges a message from `pop`. Check the result's `success`. */
  async ack(
    message: Message,
    status: AckStatus = "completed",
    { error, ...options }: Abortable & { error?: string } = {},
  ): Promise<AckResult> {
    if (!ACK_STATUSES.includes(status))
      throw new ConfigurationError(`the ack status ${show(status)} is unknown; use completed, failed, retry or dlq`);
    if (error && !FAILURES.includes(status))
      throw new ConfigurationError("an ack with an error would complete the message; pass the status 'failed'");
    const body = { consumerGroup: message.group, ...ackItem(message, status, error) };
    checkOptions(options, { signal: is.signal });
    const limits = { ...options, retryFor: this.#retryFor, route: () => shardOfId(message.partitionId) };
    const [result] = await this.transport.request<[AckResult]>("POST", "/api/v1/ack", body, limits);
    return { success: result.success, error: result.error };
  }

  /** The key of an operation does not reveal its shard, so the request goes to all. */
  async #toOperation<T>(method: string, path: string, body: unknown, options: Abortable = {}): Promise<T> {
    checkOptions(options, { signal: is.signal });
    let absence: unknown;
    const found = await search(this.transport, shardsInUse, options.signal, (target) =>
      this.transport
        .request<T>(method, `/api/v1/operations/${path}`, body, { ...target, retryFor: this.#retryFor })
        .catch((error: unknown) => {
          if (!hasCode(error, "no_such_operation")) throw error;
          return void (absence = error);
        }),
    );
    if (found === undefined) throw absence;
    return found;
  }

  /** Applies a step such as `reconcile` to the operation with this provider key, and returns the operation. */
  async step(key: string, step: string, fields: Json = {}, options?: Abortable): Promise<Operation> {
    return this.#toOperation("POST", `${segment(key)}/${segment(step)}`, fields, options);
  }

  /** Takes over an operation that a worker has handed off, for 60 seconds by default. Check its `lookupFirst`. */
  async claim(key: string, claimOptions: Abortable & { seconds?: number } = {}): Promise<Claim> {
    checkOptions(claimOptions, { seconds: is.count(1), signal: is.signal });
    const { seconds = 60, ...options } = claimOptions;
    return new Claim(this, await this.step(key, "claim", { seconds }, options));
  }

  /** The record of the operation with this provider key. */
  async operation(key: string, options?: Abortable): Promise<Operation> {
    return this.#toOperation("GET", segment(key), null, options);
  }

  /** The proof that an operation is complete, or what is missing. */
  async statement(key: string, options?: Abortable): Promise<Json & { complete: boolean }> {
    return this.#toOperation("GET", `${segment(key)}/statement`, null, options);
  }
}
