/** The loop that consumers and effects share: pop a batch, renew its lease, and report it with the next pop. */

import { setImmediate } from "node:timers/promises";
import { segment } from "./checks.js";
import { popQuery } from "./client.js";
import { type Failure, isTransient, Rejected } from "./errors.js";
import { type Json } from "./json.js";
import { show, stackOf, typeOf } from "./log.js";
import {
  ackItem,
  type AckResult,
  type Message,
  parseMessages,
  type Pop,
  type Step,
  type StepResult,
} from "./messages.js";
import { type SubscriptionOptions } from "./options.js";
import { Cancelled, type Run, Session, SimulatedCrash } from "./session.js";
import { MAX_BACKOFF_SECONDS } from "./time.js";

const POLL_SECONDS = 20;
export const DEFAULT_LEASE_SECONDS = 30;

interface Report {
  steps: StepResult[];
  acks: (AckResult & { transactionId: string })[];
  pop: Pop;
  popError?: { status: number; code: string; error: string };
}

/** What has not been reported yet about the messages of one partition under one lease. */
export class Batch {
  steps: Step[] = [];
  acks: Json[] = [];
  readonly confirmed = new Set<string>();
  /** Progress to report with the next lease renewal. */
  heartbeat: Step | undefined;
  /** Follows a handler that outlives the batch. It counts towards `concurrency` until it ends. */
  overdue: Promise<void> | undefined;
  leaseEnding = false;
  crashed = false;

  /** Sends the steps now instead of with the acks. */
  async flush(session: Session): Promise<StepResult[]> {
    const results = await session.steps(this.steps);
    this.steps = [];
    return results;
  }
}

/** A handler for one queue and consumer group, during one run. */
export abstract class Subscription<Options extends SubscriptionOptions = SubscriptionOptions> {
  batchesStarted = 0;
  batchesEnded = 0;
  protected readonly session: Session;
  protected readonly path: string;
  protected readonly concurrency: number;
  readonly #lease: number;

  constructor(
    protected readonly run: Run,
    readonly queue: string,
    readonly options: Options,
    private readonly reserve: boolean,
  ) {
    const { group, batch = 10, concurrency = 8, leaseSeconds = DEFAULT_LEASE_SECONDS } = options;
    // The start of an effect's group is set with its contract.
    const query = popQuery(
      { group, batch, leaseSeconds, reserve, waitSeconds: POLL_SECONDS },
      reserve ? "all" : options.start,
    );
    this.session = run.foreground;
    this.path = `/api/v1/ack-and-pop/queue/${segment(queue)}?${query}`;
    this.concurrency = concurrency;
    this.#lease = leaseSeconds;
  }

  /** Processes a message and adds its outcome to the batch. Returns whether the next message may follow. */
  protected abstract handle(batch: Batch, message: Message): Promise<boolean>;
  /** Runs when the outcomes of a batch are durable. */
  protected reported?(batch: Batch): void;
  /** Can pause the subscription. */
  protected readonly breaker?: { isOpen: boolean; wait(): Promise<void> };

  start(): void {
    for (let slot = 0; slot < this.concurrency; slot++) this.run.spawn(this.#serve());
  }

  protected decode(message: Message): Message {
    const { decode } = this.options;
    // A handler may change its data, and the confirmed step must not depend on whether the handler ran.
    const data = this.reserve ? structuredClone(message.data) : message.data;
    return { ...message, data: decode ? decode(data) : data };
  }

  protected decodeOrDeadLetter(batch: Batch, message: Message): Message | undefined {
    try {
      return this.decode(message);
    } catch (error) {
      this.session.log.error(`cannot decode the payload of ${show(message.transactionId)}: ${stackOf(error)}`);
      batch.acks.push(ackItem(message, "dlq", `invalid payload (${typeOf(error)})`));
      return undefined;
    }
  }

  protected nack(message: Message, failure: Failure): Json {
    if (failure.permanent) return ackItem(message, "dlq", failure.message);
    return ackItem(message, "failed", failure.message, failure.retryAfterSeconds ?? this.backoff(message));
  }

  protected backoff(message: Message): number | undefined {
    const { backoffSeconds: first = 1 } = this.options;
    if (first === null) return undefined;
    return Math.min(first * 2 ** Math.min(message.deliveryAttempt - 1, 16), Math.max(first, MAX_BACKOFF_SECONDS));
  }

  async #serve(): Promise<void> {
    const { background } = this.run;
    while (!this.run.isStopping) {
      await this.breaker?.wait();
      let report = await background.request<Report | null>("POST", this.path, {}, POLL_SECONDS);
      while (report?.pop?.messages.length) {
        const batch = new Batch();
        this.batchesStarted++;
        report = await this.#process(batch, parseMessages(report.pop, this.queue));
        await batch.overdue;
        this.batchesEnded++;
      }
      if (report?.popError) {
        const { status, code, error } = report.popError;
        const rejection = new Rejected(status, code, error);
        if (!isTransient(status)) throw rejection;
        background.log.warn(`cannot pop from ${show(this.queue)}: ${rejection.message}`);
        await background.sleep(1);
      }
    }
  }

  async #handleAll(batch: Batch, messages: Message[]): Promise<void> {
    try {
      for (const message of messages) {
        if (this.run.isStopping || batch.leaseEnding) {
          // With a delay, the delivery does not count towards `maxDeliveries`.
          batch.acks.push(ackItem(message, "retry", undefined, 0));
          return;
        }
        if (!(await this.handle(batch, message))) return;
        batch.acks.push(ackItem(message, "completed"));
        await setImmediate(); // lets the renewal run between handlers that never wait
      }
    } catch (error) {
      if (!(error instanceof SimulatedCrash)) throw error;
      // Without a contract, only an ack can end the lease.
      batch.acks = this.reserve ? [] : [ackItem(messages[0]!, "retry")];
      batch.steps = [];
      batch.crashed = true;
    }
  }

  async #process(batch: Batch, messages: Message[]): Promise<Report> {
    const { session } = this;
    const { leaseId } = messages[0]!;
    const renewal = new AbortController();
    this.run.spawn(this.#renew(new Session(this.run, renewal.signal), batch, leaseId));
    let report: Report;
    try {
      await this.#handleAll(batch, messages);
      report = await session.request("POST", this.path, {
        steps: batch.steps,
        acknowledgments: batch.acks,
        pop: !(this.run.isStopping || this.breaker?.isOpen || batch.overdue),
        releaseLease: this.reserve ? leaseId : undefined,
      });
    } catch (error) {
      session.logUnrecorded(batch.steps);
      throw error;
    } finally {
      renewal.abort(new Cancelled());
    }
    session.logRejected(batch.steps, report.steps);
    this.reported?.(batch);
    const rejected = report.acks.find((ack) => !ack.success);
    if (rejected) {
      session.log.warn(`the ack of ${show(rejected.transactionId)} was rejected: ${rejected.error}`);
      await session.sleep(0.1); // the same batch may be rejected again
    }
    return report;
  }

  async #renew(session: Session, batch: Batch, leaseId: string): Promise<void> {
    const seconds = this.#lease;
    let result: { success: boolean; code?: string; error?: string } = { success: true };
    try {
      // The handler can still report progress before the lease ends.
      while (result.success || result.code === "no_progress") {
        await session.sleep(seconds / (result.success ? 3 : 12));
        const { heartbeat } = batch;
        batch.heartbeat = undefined;
        if (heartbeat) await session.step(heartbeat);
        result = await session.request("POST", `/api/v1/lease/${leaseId}/extend`, { seconds });
      }
      session.log.warn(`cannot renew a lease in ${show(this.queue)}: ${result.error ?? "it has ended"}`);
    } catch (error) {
      // The report of the batch meets the same rejection, and throws it.
      if (!(error instanceof Rejected)) throw error;
    }
    batch.leaseEnding = true;
  }
}
