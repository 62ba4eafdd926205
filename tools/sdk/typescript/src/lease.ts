/** The lease of a pop, and the outcomes of its batches until they are reported. */

import { type Json } from "./json.js";
import { show } from "./log.js";
import { ackItem, type Message, type Step, type StepResult } from "./messages.js";
import { type LeaseTerms, type WorkKind } from "./renewal/protocol.js";
import { type Run, type Session } from "./session.js";
import { now } from "./time.js";

/** With this delay, a returned delivery does not count towards `maxDeliveries`. */
export const UNCOUNTED_SECONDS = 0.001;

/** Numbers batches and finished work. */
let counter = 0;

export class Lease {
  readonly id: string;
  /** The batches that have not been reported. */
  readonly batches = new Set<Batch>();
  /** The number of batches that its pop was divided into. */
  width = 1;
  /** A report has left a partition leased. */
  needsRelease = false;
  /** Sends steps with those of other batches. Without results, the caller must send them itself. */
  share: ((steps: Step[]) => Promise<StepResult[] | undefined>) | undefined;
  permittedUntil = 0;
  #validUntil: number;

  /** Starts the renewal. */
  constructor(
    readonly run: Run,
    readonly terms: LeaseTerms,
    /** Parses the messages of its pop again. */
    readonly reread: () => Message[],
    readonly suspicion?: "expired" | "alone",
  ) {
    this.id = terms.id;
    this.#validUntil = terms.since + terms.seconds;
    run.keeper.keep(this, terms);
  }

  /** Whether no other worker can have its messages. */
  get isCertain(): boolean {
    if (now() >= this.#validUntil) this.run.keeper.catchUp();
    return now() < this.#validUntil;
  }

  /** Whether a message may start without asking the daemon. */
  get isPermitted(): boolean {
    return now() < this.permittedUntil;
  }

  /** Whether its renewal has failed for so long that it is about to expire. */
  get isAtRisk(): boolean {
    return !this.isCertain || this.#validUntil - now() < this.terms.seconds / 6;
  }

  stopRenewal(): void {
    this.run.keeper.drop(this.id);
  }

  renewed(validUntil: number): void {
    this.#validUntil = validUntil;
  }

  lost(reason: string): void {
    this.#validUntil = 0;
    // The acks of finished batches end the lease too.
    if ([...this.batches].some((batch) => !batch.hasEnded))
      this.run.transport.log.warn(`cannot renew a lease in ${show(this.terms.queue)}: ${reason}`);
  }

  sent(number: number, upTo: number): void {
    for (const batch of this.batches) if (batch.number === number) batch.sent(upTo);
  }
}

/** What has not been reported yet about messages that run in order under one lease. */
export class Batch {
  readonly number = ++counter;
  steps: Step[] = [];
  acks: Json[] = [];
  /** The ids of its confirmed operations. */
  readonly done = new Set<string>();
  /** The number of its messages that are complete. */
  completed = 0;
  /** How many of those a consumer has reported. */
  reported = 0;
  /** The messages before this index go to a batch handler one at a time. */
  singlyUntil = 0;
  /** After this time, the messages that have not started go back to the queue. */
  returnAt = Infinity;
  crashed = false;
  hasEnded = false;
  /** A function was still running when the shutdown timed out, so its partition stays leased. */
  isAbandoned = false;
  /** The steps and acks that the renewal thread has too, with their numbers. */
  readonly #shared = new Map<Json, number>();
  readonly #isCumulative: boolean;
  /** Awaits a request, and lets other shards use the batch's capacity if its own shard is slow. */
  waitFor = <T>(request: Promise<T>): Promise<T> => request;

  constructor(
    readonly lease: Lease,
    public messages: Message[],
  ) {
    lease.batches.add(this);
    // A contract needs a result for each message, and the ack of a repeated id refers to its first message.
    this.#isCumulative =
      !lease.terms.reserve &&
      messages.length > 1 &&
      new Set(messages.map(({ ackId }) => ackId)).size === messages.length;
  }

  get unreported(): Message[] {
    return this.messages.slice(this.reported, this.completed);
  }

  /** Completes the next messages. */
  complete(count = 1): void {
    const end = this.completed + count;
    if (this.#isCumulative) {
      if (this.acks[0]) this.#shared.delete(this.acks.pop()!);
      this.finish("cumulative", ackItem(this.messages[end - 1]!, "completed"));
    } else {
      for (const message of this.messages.slice(this.completed, end)) this.finish("ack", ackItem(message, "completed"));
    }
    this.completed = end;
  }

  /** Makes the next messages run one at a time, with their original data, which a failed call may have changed. */
  separate(count: number): void {
    const { partitionId } = this.messages[0]!;
    this.messages = this.lease.reread().filter((message) => message.partitionId === partitionId);
    this.singlyUntil = this.completed + count;
    // Another worker would pass them as a list again.
    this.returnAt = Infinity;
  }

  /** Returns the messages from `first` on. With a delay, the delivery does not count towards `maxDeliveries`. */
  handBack(first: Message, delay = 0): void {
    this.acks.push(ackItem(first, "retry", undefined, delay));
  }

  /** Adds a result that must reach the daemon soon, whatever runs next. */
  finish(kind: WorkKind, work: Json): void {
    const { run, id } = this.lease;
    const list: Json[] = kind === "step" ? this.steps : this.acks;
    list.push(work);
    // A simulated crash loses the whole batch.
    if (run.intercept) return;
    this.#shared.set(work, ++counter);
    if (kind === "cumulative") run.keeper.send(kind, id, this.number, counter, work.partitionId, work.transactionId);
    else run.keeper.send(kind, id, this.number, counter, work);
  }

  /** Reports progress with the next renewal. */
  heartbeat(step: Step): void {
    this.lease.run.keeper.send("heartbeat", this.lease.id, this.number, step);
  }

  /** Removes what the renewal thread has sent. A request in flight keeps its own lists. */
  sent(upTo: number): void {
    const isUnsent = (work: Json) => (this.#shared.get(work) ?? Infinity) > upTo;
    [this.steps, this.acks] = [this.steps.filter(isUnsent), this.acks.filter(isUnsent)];
  }

  /** Runs when the worker has reported its steps, and possibly its acks. */
  forget(onlySteps = false): void {
    if (this.#shared.size) this.lease.run.keeper.send("forget", this.lease.id, this.number, onlySteps);
    if (!onlySteps) this.#shared.clear();
  }

  /** Sends the steps now instead of with the acks. */
  flush(session: Session): Promise<StepResult[]> {
    return this.waitFor(this.#flush(session));
  }

  async #flush(session: Session): Promise<StepResult[]> {
    const [{ steps }, expected] = [this, ["group_paused", "rate_limited"]];
    let results = await this.lease.share?.(steps);
    if (results) session.logRejected(steps, results, expected);
    else results = await session.steps(steps, expected);
    this.steps = [];
    this.forget(true);
    return results;
  }
}
