/**
 * The loop of a consumer or effect: pops span partitions, each runs on its own, and steps and acks share requests.
 *
 * See docs/adr/0097-effects-share-requests.md for what differs for effects.
 */

import { setImmediate } from "node:timers/promises";
import { type Message, parseMessages, type Step, type StepResult } from "./messages.js";
import { type Run, STEPS_PATH } from "./session.js";
import { Batch, type Lease, REJECTED_SECONDS, type Report, type Subscription } from "./subscription.js";
import { Latch, now, onAbort } from "./time.js";

// The daemon's default limit.
const MAX_PARTITIONS = 64;
// A consumer's partitions are fetched ahead if they are expected to start within this time.
const PREFETCH_SECONDS = 0.025;
// A partition that has not started by then goes back to the queue.
const START_SECONDS = 1;
// The longest time that acks and steps wait for others.
const ACK_SECONDS = 0.05;

interface Held {
  batch: Batch;
  messages: Message[];
  /** When it must leave the list that it is in. */
  deadline: number;
}

/** The steps that a running batch is waiting for. */
interface Steps {
  steps: Step[];
  resolve(results: StepResult[] | undefined): void;
  deadline: number;
}

/** Divides a pop by partition, but joins those with a common operation, because each has its owner token. */
function divide(messages: Message[]): Message[][] {
  const partitions = new Map<string, Message[]>();
  for (const message of messages) {
    const own = partitions.get(message.partitionId);
    if (own) own.push(message);
    else partitions.set(message.partitionId, [message]);
  }
  if (!messages[0]?.operation) return [...partitions.values()];
  let batches: Message[][] = [];
  for (const own of partitions.values()) {
    const ids = new Set(own.map(({ operation }) => operation?.id));
    const joined = batches.filter((batch) => batch.some(({ operation }) => ids.has(operation?.id)));
    batches = [...batches.filter((batch) => !joined.includes(batch)), [...joined, own].flat()];
  }
  return batches;
}

export class Dispatcher {
  readonly #waiting: Held[] = [];
  readonly #finished: Held[] = [];
  readonly #steps: Steps[] = [];
  readonly #leases = new Set<Lease>();
  readonly #active = { handlers: 0, steps: 0, reports: 0, releases: 0, polls: 0 };
  // What is waiting, running or finished, plus the maximum that the requests in flight can deliver.
  #partitions = 0;
  #messages = 0;
  /** A moving average. */
  #batchSeconds = 2 * PREFETCH_SECONDS;
  #popAfter = 0;
  #changed = new Latch();

  constructor(
    private readonly subscription: Subscription,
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
        this.#sendSteps(time);
        this.#sendReports(time);
        this.#keepPolling(time);
        const deadlines = [this.#waiting, this.#steps, this.#finished].map((list) => list[0]?.deadline ?? Infinity);
        if (this.#popAfter > time) deadlines.push(this.#popAfter);
        await this.#changed.wait(Math.min(...deadlines) - time, run.foreground.signal);
        await setImmediate(); // collects the handlers that end together
      }
    } finally {
      for (const lease of this.#leases) {
        lease.stopRenewal();
        lease.share = undefined;
        for (const batch of lease.batches.keys()) run.foreground.logUnrecorded(batch.steps);
      }
      for (const part of this.#steps) part.resolve(undefined);
    }
  }

  #spawn(kind: "handlers" | "steps" | "reports" | "releases" | "polls", work: Promise<void>): void {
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
      if (this.#active.handlers < this.subscription.concurrency) {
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
    await this.subscription.handleAll(held.batch, held.messages);
    this.#batchSeconds += (Math.min(now() - started, START_SECONDS) - this.#batchSeconds) / 8;
    this.#finished.push({ ...held, deadline: now() + ACK_SECONDS });
    if (!held.batch.overdue) return;
    // It counts as another batch until it ends.
    this.#partitions++;
    this.#count(1, 0);
    this.#changed.set();
    await held.batch.overdue;
    this.#partitions--;
    this.#count(0, 1);
  }

  #count(started: number, ended: number): void {
    this.subscription.batchesStarted += started;
    this.subscription.batchesEnded += ended;
    this.run.intake.held += started - ended;
    if (this.subscription.reserve) this.run.intake.heldEffects += started - ended;
  }

  #share(steps: Step[]): Promise<StepResult[] | undefined> {
    this.#changed.set();
    return new Promise((resolve) => this.#steps.push({ steps, resolve, deadline: now() + ACK_SECONDS }));
  }

  #sendSteps(time: number): void {
    while (this.#steps[0]) {
      if (this.#active.steps && this.#steps.length < MAX_PARTITIONS && time < this.#steps[0].deadline) return;
      this.#spawn("steps", this.#takeSteps(this.#steps.splice(0, MAX_PARTITIONS)));
    }
  }

  async #takeSteps(parts: Steps[]): Promise<void> {
    const steps = parts.flatMap((part) => part.steps);
    const response = await this.run.foreground.tryOnce<{ results: StepResult[] }>(STEPS_PATH, { steps });
    for (const part of parts) part.resolve(response?.results.splice(0, part.steps.length));
  }

  get #maxPartitions(): number {
    return this.subscription.sharesLeases() ? MAX_PARTITIONS : 1;
  }

  /** The partitions that a pop may take, if its request reports so many partitions and messages. */
  #capacity(time: number, partitions = 0, messages = 0): number {
    const { concurrency, batchSize } = this.subscription;
    const isFull = this.#messages - messages + batchSize > concurrency * batchSize;
    if (isFull || time < this.#popAfter || this.run.isStopping) return 0;
    // A crash costs every leased effect a failure, so none is fetched ahead.
    const target =
      concurrency * (this.subscription.reserve ? 1 : 1 + Math.floor(PREFETCH_SECONDS / this.#batchSeconds));
    return Math.max(0, Math.min(target - this.#partitions + partitions, batchSize, this.#maxPartitions));
  }

  #sendReports(time: number): void {
    while (this.#finished[0]) {
      let [count, messages, isFull] = [0, 0, false];
      while (!isFull && count < this.#finished.length) {
        const held = this.#finished[count++]!;
        messages += held.messages.length;
        // The daemon takes several failures in one request for a failed batch, and would allow extra retries.
        const hasFailed = held.batch.acks.at(-1)?.status === "failed";
        isFull = hasFailed || messages >= this.subscription.batchSize || count === this.#maxPartitions;
      }
      // A suspect may have sent its acks already, and a pop without acks would be a long poll.
      const { acks, steps } = this.#finished[0].batch;
      const mayPop = (acks.length || steps.length) && this.run.intake.isOpen && !this.subscription.breaker?.isOpen;
      const partitions = mayPop ? this.#capacity(time, count, messages) : 0;
      // The result of an effect never waits for another handler, which may kill the process.
      const awaitsHandlers = this.#waiting.length || (this.#active.handlers && !partitions);
      const mayGrow = this.#active.reports || (awaitsHandlers && !this.subscription.reserve);
      if (mayGrow && !isFull && time < this.#finished[0].deadline) return;
      this.#partitions -= count;
      this.#messages -= messages;
      this.#spawn("reports", this.#report(this.#finished.splice(0, count), partitions));
    }
  }

  async #report(finished: Held[], partitions: number): Promise<void> {
    const { subscription } = this;
    const session = this.run.foreground;
    const steps = finished.flatMap(({ batch }) => batch.steps);
    const path = `${subscription.popPath}&partitions=${partitions || 1}`;
    const body = { steps, acknowledgments: finished.flatMap(({ batch }) => batch.acks), pop: partitions > 0 };
    const isShared = subscription.reserve && finished.length > 1;
    this.#reserve(partitions);
    const report = await (isShared ? session.tryOnce<Report>(path, body) : session.request<Report>("POST", path, body));
    if (report) {
      session.logRejected(steps, report.steps);
      for (const { batch } of finished) {
        batch.lease.batches.delete(batch);
        if (batch.lease.batches.size) continue;
        this.#leases.delete(batch.lease);
        batch.lease.stopRenewal();
      }
      if (subscription.reserve) this.#spawn("releases", this.#release(finished, report.acks));
      else this.#count(0, finished.length);
    } else {
      for (const held of finished) this.#spawn("reports", this.#report([held], 0));
    }
    this.#receive(report, partitions);
  }

  /** Frees the partitions of effects that no ack has released, as after an unknown outcome. */
  async #release(finished: Held[], results: Report["acks"]): Promise<void> {
    const { subscription } = this;
    const session = this.run.foreground;
    if (results.some(({ success }) => !success)) await session.sleep(REJECTED_SECONDS);
    let index = 0;
    for (const { batch, messages } of finished) {
      const { lease } = batch;
      const released = new Set(batch.acks.filter(() => results[index++]?.leaseReleased).map((ack) => ack.partitionId));
      for (const message of messages) {
        if (released.has(message.partitionId)) continue;
        released.add(message.partitionId);
        lease.needsRelease = true;
        // A message from the review queue has the name of its original partition, which may be running.
        const running = [...lease.batches.values()].flat().map(({ partition }) => partition);
        if (running.length && !running.includes(message.partition)) await subscription.release?.(message);
      }
    }
    for (const { batch } of finished) {
      if (batch.lease.needsRelease && !batch.lease.batches.size) {
        batch.lease.needsRelease = false;
        await session.request("POST", subscription.path, { releaseLease: batch.lease.id, pop: false });
      }
      subscription.reported?.(batch);
    }
    this.#count(0, finished.length);
  }

  #keepPolling(time: number): void {
    const { handlers, reports, polls } = this.#active;
    const { concurrency } = this.subscription;
    // A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
    const partitions = Math.min(this.#capacity(time), concurrency - handlers);
    if (partitions && !polls && reports < concurrency) this.#spawn("polls", this.#longPoll(partitions));
  }

  async #longPoll(partitions: number): Promise<void> {
    this.#reserve(partitions);
    const path = `${await this.subscription.waitToPop()}&partitions=${partitions}`;
    this.#receive(await this.run.intake.poll<Report>(path), partitions);
  }

  #reserve(partitions: number): void {
    this.#partitions += partitions;
    this.#messages += Math.sign(partitions) * this.subscription.batchSize;
  }

  #receive(report: Report | null, partitions: number): void {
    this.#reserve(-partitions);
    // After an abort, nothing would stop the renewal of a new lease.
    if (!report || this.run.foreground.signal.aborted) return;
    const popped = parseMessages(report.pop, this.subscription.queue);
    if (popped[0]) {
      const lease = this.subscription.keepLease(popped[0].leaseId, report);
      // An attempt that waits for the rate limit delays its whole request.
      if (!report.limited) lease.share = (steps) => this.#share(steps);
      for (const messages of divide(popped)) {
        const batch = new Batch(lease);
        lease.batches.set(batch, messages);
        this.#waiting.push({ batch, messages, deadline: now() + START_SECONDS });
      }
      this.#leases.add(lease);
      this.#partitions += lease.batches.size;
      this.#messages += popped.length;
      this.#count(lease.batches.size, 0);
    }
    this.#popAfter = Math.max(this.#popAfter, now() + this.subscription.checkReport(report));
  }
}
