/** What consumers and effects share: the query of their pops, and running the messages of a batch. */

import { setImmediate } from "node:timers/promises";
import { segment } from "./checks.js";
import { ConfigurationError, type Failure, hasCode, isTransient, Rejected } from "./errors.js";
import { BRIEF_SECONDS, DRAIN_SECONDS, POLL_SECONDS } from "./intake.js";
import { type Json, parse } from "./json.js";
import { Batch, Lease, UNCOUNTED_SECONDS } from "./lease.js";
import { show, typeOf } from "./log.js";
import { ackItem, allSucceeded, type Message, parseMessages, query, type Report } from "./messages.js";
import { DEFAULT_BATCH, DEFAULT_LEASE_SECONDS, type SubscriptionOptions } from "./options.js";
import { popQuery } from "./popper.js";
import type { Registered, Registrar } from "./registration.js";
import { RATE_LIMIT_SECONDS, trySeconds } from "./renewal/protocol.js";
import { Interrupted, rethrowInterruption, type Run, type Session, SimulatedCrash } from "./session.js";
import { Latch, MAX_BACKOFF_SECONDS, now } from "./time.js";

// Without a rate limit, messages may start for this long after their pop or a permit.
const PERMIT_SECONDS = 0.25;
// The delay after a rejected ack, because the same batch may be rejected again.
export const REJECTED_SECONDS = 0.1;
const DELETED_SECONDS = 5;
// Handlers that never wait let signals and responses in after this time.
const YIELD_SECONDS = 0.002;
const PREVIEW_PATH = "/api/v1/configure/preview";
/** The daemon's limit on expired leases if `maxDeliveries` is not set. */
const DEFAULT_DELIVERIES = 20;
/** The rejections of a pop that a long poll handles. */
export const RECOVERABLE = ["group_deleted", "registration_lost"];

function permittedUntil(limited = false): number {
  return limited ? 0 : now() + PERMIT_SECONDS;
}

/** One shard's part of a queue. */
export interface Source {
  readonly queue: string;
  readonly shard: number;
  /** How many shards the queue has. */
  readonly shards: number;
  /** Its requests end with `Rerouted` if a new rule moves the queue. */
  readonly background: Session;
  readonly registrar: Registrar;
  registered: Registered;
}

/** A handler for one queue and consumer group on one shard, during one run. */
export abstract class Subscription<Options extends SubscriptionOptions = SubscriptionOptions> {
  batchesStarted = 0;
  batchesEnded = 0;
  readonly queue: string;
  readonly session: Session;
  protected readonly run: Run;
  readonly concurrency: number;
  /** The messages per pop, unless the size adapts and has grown. */
  readonly batchSize: number;
  readonly #lease: number;
  readonly #path: string;
  /** The end of the latest batch of each partition that is running. */
  readonly #running = new Map<string, Latch>();
  #isDeleted = false;

  constructor(
    readonly source: Source,
    readonly options: Options,
    readonly reserve: boolean,
    lookup?: false,
  ) {
    const { group, batch = DEFAULT_BATCH, concurrency = 8, leaseSeconds = DEFAULT_LEASE_SECONDS } = options;
    const pop = popQuery({ group, leaseSeconds, reserve, waitSeconds: POLL_SECONDS });
    const acks = { retryPerMessage: !reserve, acceptExpired: !reserve, longRetries: true };
    const { queue, shard, background } = source;
    this.queue = queue;
    this.run = background.run;
    this.session = this.run.foreground.at(queue, () => shard, trySeconds(leaseSeconds));
    this.#path = `/api/v1/ack-and-pop/queue/${segment(queue)}?${pop}&${query({ hints: true, ...acks, lookup })}`;
    this.concurrency = concurrency;
    this.batchSize = batch;
    this.#lease = leaseSeconds;
  }

  get path(): string {
    return `${this.#path}&registration=${this.source.registered.registration}`;
  }

  /** Processes the batch's next message, or several, and adds the outcomes to it. Returns whether more may follow. */
  protected abstract handle(batch: Batch, message: Message): Promise<boolean>;
  /** Runs when the daemon has responded to the report of a batch. */
  abstract reported(batch: Batch, isAccepted: boolean): void;
  /** Can pause the subscription. */
  readonly breaker?: { isOpen: boolean; position: number; wait(shard: number): Promise<string | undefined> };
  /** Ends a shared lease in the partition of this message only, if that is possible. */
  release?(message: Message): Promise<void>;
  /** Starts its background work. */
  start?(): void;

  /** Whether the next pop may take several partitions. */
  sharesLeases(): boolean {
    return true;
  }

  protected decode(message: Message): Message {
    const { decode } = this.options;
    // A handler may change its data, and the confirmed step must not depend on whether the handler ran.
    const data = this.reserve ? structuredClone(message.data) : message.data;
    const decoded = decode ? decode(data) : data;
    if (decoded instanceof Promise) {
      decoded.catch(() => {});
      this.run.fail(new ConfigurationError(`decode of ${show(this.queue)} returned a promise; make it synchronous`));
      throw new Interrupted(false);
    }
    return { ...message, data: decoded };
  }

  protected decodeOrDeadLetter(batch: Batch, message: Message): Message | undefined {
    try {
      return this.decode(message);
    } catch (error) {
      rethrowInterruption(error, this.session);
      const subject = `${show(message.transactionId)} in ${show(this.queue)}`;
      this.session.log.error(`cannot decode the payload of ${subject}: ${this.run.traces.describe(error)}`);
      batch.acks.push(ackItem(message, "dlq", `invalid payload (${typeOf(error)})`));
      return undefined;
    }
  }

  protected nack(message: Message, failure: Failure): Json {
    if (failure.permanent) return ackItem(message, "dlq", failure.message);
    return ackItem(message, "failed", failure.message, failure.retryAfterSeconds ?? this.backoff(message));
  }

  /** Without a delay in a failed ack, the daemon chooses it. Other delays need a `fallback` for the first one. */
  protected backoff(message: Message, fallback?: number): number | undefined {
    const first = this.options.backoffSeconds ?? fallback;
    if (first === undefined) return undefined;
    return Math.min(first * 2 ** Math.min(message.deliveryAttempt - 1, 16), Math.max(first, MAX_BACKOFF_SECONDS));
  }

  /** Whether the group's pause and rate limit allow a call that records no attempt. */
  protected async mayStart(batch: Batch): Promise<boolean> {
    const { lease } = batch;
    if (lease.isPermitted) return true;
    let permit: { granted: boolean; limited?: boolean } = { granted: true };
    try {
      const session = this.session.until(this.run.background.signal);
      const path = `/api/v1/lease/${lease.id}/permit`;
      permit = await batch.waitFor(session.request("GET", path, null, { wait: RATE_LIMIT_SECONDS }));
    } catch (error) {
      if (this.run.isStopping) return false;
      // The report will meet the same rejection.
      if (!(error instanceof Rejected)) throw error;
    }
    lease.permittedUntil = permittedUntil(permit.limited);
    return permit.granted && lease.isCertain;
  }

  get popPath(): string {
    return `${this.path}&probe=${this.breaker?.position ?? 0}`;
  }

  /** The path of a short poll for one partition. */
  #partitionPath(partition: string): string {
    const path = this.path.replace(`&timeout=${POLL_SECONDS * 1000}`, `&timeout=${BRIEF_SECONDS * 1000}`);
    return partition ? path.replace("?", `/partition/${segment(partition)}?`) : path;
  }

  /** Delays the next poll while the subscription is paused, and returns its path. */
  async waitToPop(): Promise<string> {
    const partition = await this.breaker?.wait(this.source.shard);
    return partition === undefined ? this.popPath : this.#partitionPath(partition);
  }

  /** Handles the rejection of a long poll, and returns the time to wait. Throws a permanent one. */
  async recover(error: unknown): Promise<number> {
    const { source, session } = this;
    if (hasCode(error, "contract_mismatch"))
      throw new ConfigurationError((error as Rejected).message, { cause: error });
    if (!hasCode(error, ...RECOVERABLE)) throw error;
    const { code, message } = error as Rejected;
    if (code === "group_deleted") {
      if (!this.#isDeleted) session.log.error(`this worker stops consuming ${show(this.queue)}: ${message}`);
      this.#isDeleted = true;
      return DELETED_SECONDS;
    }
    session.log.warn(`${message}; repeating the start-up`);
    source.registered = await source.registrar.register(source.background);
    return REJECTED_SECONDS;
  }

  /** Logs the failures in the response to a report, and returns the time to wait. Throws a permanent one. */
  checkReport({ acks, pop, popError }: Report): number {
    const { log } = this.session;
    if (pop) this.#isDeleted = false;
    const rejected = acks.find((ack) => !ack.success);
    if (rejected) log.warn(`the ack of ${show(rejected.transactionId)} was rejected: ${rejected.error}`);
    if (!popError) return rejected && !this.reserve ? REJECTED_SECONDS : 0; // an effect delays only the release
    const rejection = new Rejected(popError.status, popError.code, popError.error);
    // The next poll meets these too, and handles them.
    if (hasCode(rejection, ...RECOVERABLE, "queue_not_configured", "contract_mismatch")) return 0;
    if (!isTransient(rejection.status)) throw rejection;
    log.warn(`cannot pop from ${show(this.queue)}: ${rejection.message}`);
    return 1;
  }

  /** A partition that is still running under a lost lease can be delivered again, and must wait for that. */
  async handleAll(batch: Batch): Promise<void> {
    const { messages } = batch;
    const [partitions, ended] = [new Set(messages.map(({ partitionId }) => partitionId)), new Latch()];
    const earlier = [...partitions].flatMap((id) => this.#running.get(id) ?? []);
    // An effect does not wait, because the expiry of this lease would count against a message that has not started.
    if (earlier.length && this.reserve) return batch.handBack(messages[0]!, BRIEF_SECONDS);
    for (const id of partitions) this.#running.set(id, ended);
    try {
      for (const each of earlier) await each.wait(Infinity, this.run.background.signal).catch(() => {});
      await this.#handleBatch(batch);
    } finally {
      for (const id of partitions) if (this.#running.get(id) === ended) this.#running.delete(id);
      ended.set();
    }
  }

  async #handleBatch(batch: Batch): Promise<void> {
    const { intake } = this.run;
    const first = batch.messages[0]!;
    const isSeparated = batch.lease.suspicion === "expired" ? now() >= intake.parallelUntil : batch.lease.suspicion;
    if (!isSeparated || !intake.isOpen) return this.#handleEach(batch, () => intake.isOpen);
    if (!intake.takesSuspect) return batch.handBack(first, 1);
    this.session.log.warn(
      `running ${show(first.transactionId)} of ${show(this.queue)} alone, because its lease has expired`,
    );
    return intake.whileClosed(() => this.#handleSuspect(batch));
  }

  async #handleSuspect(batch: Batch): Promise<void> {
    const [{ intake }, first, isBrief] = [this.run, batch.messages[0]!, batch.lease.suspicion === "expired"];
    if (!isBrief && !this.reserve && (await this.#isNearLimit(first))) return this.#handleInEmptyWorker(batch);
    const seconds = isBrief ? BRIEF_SECONDS : this.reserve ? DRAIN_SECONDS : intake.separation(first.deliveryAttempt);
    await intake.drain(Number(this.reserve), seconds);
    const endHeadStart = () => {
      intake.reopen(this.#lease);
      if (isBrief && !batch.completed) intake.parallelUntil = now() + this.#lease;
    };
    // Each crash costs an effect a failure, and its timeout limits the wait.
    const timer = this.reserve && !isBrief ? undefined : setTimeout(endHeadStart, seconds * 1000);
    await this.#handleEach(batch, () => !this.run.isStopping).finally(() => clearTimeout(timer));
  }

  /** Whether this may be its last delivery. `deliveryAttempt` omits one that it shared with earlier messages. */
  async #isNearLimit(message: Message): Promise<boolean> {
    type Preview = { options: { maxDeliveries?: number } };
    try {
      const body = { queue: this.queue, options: {} };
      const { options } = await this.session.request<Preview>("POST", PREVIEW_PATH, body);
      return message.deliveryAttempt + 1 >= ((options.maxDeliveries ?? DEFAULT_DELIVERIES) || Infinity);
    } catch (error) {
      if (error instanceof Rejected) return true;
      throw error;
    }
  }

  /** Any other handler may kill the process, so the batch is not leased while one runs. */
  async #handleInEmptyWorker(batch: Batch): Promise<void> {
    if (this.run.intake.held > 1) {
      const first = batch.messages[0]!;
      batch.handBack(first);
      batch.lease.stopRenewal();
      await this.#sendAcks(batch);
      if (!(await this.run.intake.empty())) return;
      const [path, sent] = [`${this.#partitionPath(first.partition)}&batch=${this.batchSize}`, now()];
      const report = await this.session.request<Report>("POST", path, {}, { wait: BRIEF_SECONDS });
      const messages = parseMessages(report.pop, this.queue);
      if (!messages[0]) return;
      batch = new Batch(this.keepLease(messages[0].leaseId, report, sent), messages);
    }
    try {
      await this.#handleEach(batch, () => !this.run.isStopping);
      await this.#sendAcks(batch);
    } finally {
      batch.lease.stopRenewal();
    }
  }

  async #sendAcks(batch: Batch): Promise<void> {
    const report = await this.session.request<Report>("POST", this.path, { acknowledgments: batch.acks, pop: false });
    this.reported(batch, allSucceeded(report.acks));
    batch.acks = [];
    batch.forget();
    this.checkReport(report);
  }

  async #handleEach(batch: Batch, mayContinue: () => boolean): Promise<void> {
    // A consumer starts in its own turn of the event loop, so that no other handler can block before a result is passed on.
    let yieldAt = this.reserve ? now() + YIELD_SECONDS : 0;
    for (let message; (message = batch.messages[batch.completed]);) {
      const time = now();
      if (time >= batch.returnAt && batch.completed) return batch.handBack(message, UNCOUNTED_SECONDS);
      if (time >= yieldAt) {
        await setImmediate();
        yieldAt = now() + YIELD_SECONDS;
      }
      if (batch.lease.suspicion && batch.acks.length && !this.reserve) {
        // The next message may kill the process again, which must not repeat the finished ones.
        await this.#sendAcks(batch);
      }
      if (!batch.lease.isCertain) return batch.handBack(message, UNCOUNTED_SECONDS);
      if (!mayContinue()) return batch.handBack(message);
      try {
        if (!(await this.handle(batch, message))) return;
      } catch (error) {
        if (error instanceof SimulatedCrash) {
          // Without a contract, only an ack can end the lease.
          [batch.acks, batch.steps, batch.crashed] = [
            this.reserve ? [] : [ackItem(batch.messages[0]!, "retry")],
            [],
            true,
          ];
        } else if (!(error instanceof Interrupted)) throw error;
        else if (error.isRunning) batch.isAbandoned = true;
        else batch.handBack(message, UNCOUNTED_SECONDS);
        return;
      }
    }
  }

  /** Starts to renew the lease of a pop that was first sent at the time `sent`. */
  keepLease(id: string, { alone, expired, limited, text }: Report, sent: number): Lease {
    const { run, queue, path, source, reserve } = this;
    const [seconds, since] = [this.#lease, Math.max(sent, run.watchdog.arrival)];
    const suspicion = alone ? "alone" : expired ? "expired" : undefined;
    const reread = () => parseMessages((parse(text!) as Report).pop, queue);
    const lease = new Lease(run, { id, queue, shard: source.shard, seconds, since, path, reserve }, reread, suspicion);
    lease.permittedUntil = permittedUntil(limited);
    return lease;
  }
}
