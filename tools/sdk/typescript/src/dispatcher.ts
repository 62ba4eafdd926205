/** A consumer's loop: pops span partitions, each partition runs on its own, and their acks share requests. */

import { setImmediate } from "node:timers/promises";
import { type Message, parseMessages } from "./messages.js";
import { type Run } from "./session.js";
import { Batch, type Lease, type Report, type Subscription } from "./subscription.js";
import { Latch, now, onAbort } from "./time.js";

// The daemon's default limit.
const MAX_PARTITIONS = 64;
// Partitions are fetched ahead if they are expected to start within this time.
const PREFETCH_SECONDS = 0.025;
// A partition that has not started by then goes back to the queue.
const START_SECONDS = 1;
// The longest time that acks wait for others.
const ACK_SECONDS = 0.05;

interface Held {
  batch: Batch;
  messages: Message[];
  /** When it must leave the list that it is in. */
  deadline: number;
}

export class Dispatcher {
  readonly #waiting: Held[] = [];
  readonly #finished: Held[] = [];
  /** The number of unreported batches of each lease. */
  readonly #leases = new Map<Lease, number>();
  readonly #active = { handlers: 0, reports: 0, polls: 0 };
  // What is waiting, running or finished, plus the maximum that the requests in flight can deliver.
  #partitions = 0;
  #messages = 0;
  /** A moving average. */
  #batchSeconds = 2 * PREFETCH_SECONDS;
  #popAfter = 0;
  #changed = new Latch();

  constructor(
    private readonly consumer: Subscription,
    private readonly run: Run,
  ) {}

  async serve(): Promise<void> {
    const { run } = this;
    const isBusy = () => this.#waiting.length || this.#finished.length || Object.values(this.#active).some(Boolean);
    onAbort(run.background.signal, () => this.#changed.set());
    try {
      while (!run.isStopping || isBusy()) {
        const time = now();
        this.#changed = new Latch();
        this.#startBatches(time);
        this.#sendReports(time);
        this.#keepPolling(time);
        const deadlines = [this.#waiting, this.#finished].map((list) => list[0]?.deadline ?? Infinity);
        if (this.#popAfter > time) deadlines.push(this.#popAfter);
        await this.#changed.wait(Math.min(...deadlines) - time, run.foreground.signal);
        await setImmediate(); // collects the handlers that end together
      }
    } finally {
      for (const lease of this.#leases.keys()) lease.stopRenewal();
    }
  }

  #spawn(kind: "handlers" | "reports" | "polls", work: Promise<void>): void {
    this.#active[kind]++;
    this.run.spawn(
      work.finally(() => {
        this.#active[kind]--;
        this.#changed.set();
      }),
    );
  }

  #startBatches(time: number): void {
    for (let held; (held = this.#waiting[0]); this.#waiting.shift()) {
      if (this.#active.handlers < this.consumer.concurrency) {
        this.#spawn("handlers", this.#handle(held));
      } else if (time >= held.deadline || !this.run.intake.isOpen) {
        held.batch.handBack(held.messages[0]!);
        this.#finished.push({ ...held, deadline: time });
        this.#batchSeconds = START_SECONDS;
      } else {
        return;
      }
    }
  }

  async #handle(held: Held): Promise<void> {
    const started = now();
    await this.consumer.handleAll(held.batch, held.messages);
    this.#batchSeconds += (Math.min(now() - started, START_SECONDS) - this.#batchSeconds) / 8;
    this.#finished.push({ ...held, deadline: now() + ACK_SECONDS });
  }

  /** The partitions that a pop may take, if its request reports so many partitions and messages. */
  #capacity(time: number, partitions = 0, messages = 0): number {
    const { concurrency, batchSize } = this.consumer;
    const isFull = this.#messages - messages + batchSize > concurrency * batchSize;
    if (isFull || time < this.#popAfter || this.run.isStopping) return 0;
    const target = concurrency * (1 + Math.floor(PREFETCH_SECONDS / this.#batchSeconds));
    return Math.max(0, Math.min(target - this.#partitions + partitions, batchSize, MAX_PARTITIONS));
  }

  #sendReports(time: number): void {
    while (this.#finished[0]) {
      let [count, messages, isFull] = [0, 0, false];
      while (!isFull && count < this.#finished.length) {
        const held = this.#finished[count++]!;
        messages += held.messages.length;
        // The daemon takes several failures in one request for a failed batch, and would allow extra retries.
        const hasFailed = held.batch.acks.at(-1)?.status === "failed";
        isFull = hasFailed || messages >= this.consumer.batchSize || count === MAX_PARTITIONS;
      }
      // A suspect may have sent its acks already, and a pop without acks would be a long poll.
      const mayPop = this.run.intake.isOpen && this.#finished[0]?.batch.acks.length;
      const partitions = mayPop ? this.#capacity(time, count, messages) : 0;
      const mayGrow = this.#active.reports || this.#waiting.length || (this.#active.handlers && !partitions);
      if (mayGrow && !isFull && time < this.#finished[0].deadline) return;
      this.#partitions -= count;
      this.#messages -= messages;
      this.#spawn("reports", this.#report(this.#finished.splice(0, count), partitions));
    }
  }

  async #report(finished: Held[], partitions: number): Promise<void> {
    const acknowledgments = finished.flatMap(({ batch }) => batch.acks);
    await this.#request(partitions, { acknowledgments, pop: partitions > 0 });
    this.run.intake.held -= finished.length;
    this.consumer.batchesEnded += finished.length;
    for (const { batch } of finished) {
      const left = this.#leases.get(batch.lease)! - 1;
      this.#leases.set(batch.lease, left);
      if (left) continue;
      this.#leases.delete(batch.lease);
      batch.lease.stopRenewal();
    }
  }

  #keepPolling(time: number): void {
    const { handlers, reports, polls } = this.#active;
    const { concurrency } = this.consumer;
    // A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
    const partitions = Math.min(this.#capacity(time), concurrency - handlers);
    if (partitions && !polls && reports < concurrency) this.#spawn("polls", this.#request(partitions));
  }

  async #request(partitions: number, body?: object): Promise<void> {
    const { consumer, run } = this;
    const messages = partitions && consumer.batchSize;
    const path = `${consumer.path}&partitions=${partitions || 1}`;
    this.#partitions += partitions;
    this.#messages += messages;
    const report = await (body ? run.foreground.request<Report>("POST", path, body) : run.intake.poll<Report>(path));
    this.#partitions -= partitions;
    this.#messages -= messages;
    // After an abort, nothing would stop the renewal of a new lease.
    if (!report || this.run.foreground.signal.aborted) return;
    if (report.pop?.messages.length) this.#receive(parseMessages(report.pop, consumer.queue), report);
    this.#popAfter = Math.max(this.#popAfter, now() + consumer.checkReport(report));
  }

  #receive(messages: Message[], report: Report): void {
    const lease = this.consumer.keepLease(messages[0]!.leaseId, report);
    const deadline = now() + START_SECONDS;
    const batches = new Map<string, Held>();
    for (const message of messages) {
      const held = batches.get(message.partitionId);
      if (held) held.messages.push(message);
      else batches.set(message.partitionId, { batch: new Batch(lease), messages: [message], deadline });
    }
    this.#leases.set(lease, batches.size);
    this.#waiting.push(...batches.values());
    this.#partitions += batches.size;
    this.#messages += messages.length;
    this.consumer.batchesStarted += batches.size;
    this.run.intake.held += batches.size;
  }
}
