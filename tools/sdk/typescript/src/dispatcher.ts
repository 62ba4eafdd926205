/**
 * The loop of a consumer or effect: pops span partitions, each runs on its own, and steps and acks share requests.
 *
 * The shards of a queue share one capacity. A pop reserves what it may deliver, but only for a limited time, so that
 * an idle or unavailable shard holds none. If it delivers later, its partitions start soon or go back to the queue.
 * Free capacity goes to the shard that holds the least.
 *
 * See docs/adr/0097-effects-share-requests.md for what differs for effects.
 */

import { setImmediate } from "node:timers/promises";
import { hasCode, Rerouted } from "./errors.js";
import { Batch, type Lease, UNCOUNTED_SECONDS } from "./lease.js";
import { allSucceeded, type Message, parseMessages, STEPS_PATH } from "./messages.js";
import type { Report, Step, StepResult } from "./messages.js";
import { type Run } from "./session.js";
import { PopSize } from "./sizing.js";
import { RECOVERABLE, REJECTED_SECONDS, type Subscription } from "./subscription.js";
import { Job, Latch, now, onAbort } from "./time.js";

// The daemon's default limit.
const MAX_PARTITIONS = 64;
// A consumer's partitions are fetched ahead if they are expected to start within this time.
const PREFETCH_SECONDS = 0.025;
// A partition that has not started by then goes back to the queue, and so does the rest of an enlarged batch.
const START_SECONDS = 1;
// The longest time that acks and steps wait for others.
const ACK_SECONDS = 0.05;
// With several shards, a poll holds its capacity for this long, and any other request for STALL_SECONDS.
const IDLE_SECONDS = 0.05;
const STALL_SECONDS = 1;
// The weight of a full pop. Messages count as a share of their pop, so a large one that hangs does not block small ones.
const POP_WEIGHT = 2 ** 20;

/** The work and the requests of one shard. */
class Part {
  readonly finished: Held[] = [];
  readonly steps: Steps[] = [];
  readonly active = { handlers: 0, steps: 0, reports: 0, releases: 0, polls: 0 };
  /** Its share of the dispatcher's partitions. */
  partitions = 0;
  /** The handlers that have given up their capacity to wait for this shard. */
  stalled = 0;
  popAfter = 0;
  poppedAt = 0;
  /** It had to return messages, so its next poll keeps its capacity for longer. */
  hasReturned = false;
  /** A new rule has moved the queue. */
  isRetired = false;

  constructor(readonly subscription: Subscription) {}

  get isBusy(): boolean {
    return this.finished.length > 0 || Object.values(this.active).some(Boolean);
  }

  get maxPartitions(): number {
    return this.subscription.sharesLeases() ? MAX_PARTITIONS : 1;
  }

  mayPop(time: number): boolean {
    return time >= this.popAfter && !this.stalled && !this.isRetired;
  }

  mayPoll(time: number): boolean {
    return this.mayPop(time) && !this.active.polls && this.active.reports < this.subscription.concurrency;
  }
}

/** Sorts the shard first that should get free capacity. */
function byNeed(a: Part, b: Pick<Part, "partitions" | "poppedAt">): number {
  return a.partitions - b.partitions || a.poppedAt - b.poppedAt;
}

/** The capacity for what a pop may deliver. */
interface Reservation {
  part: Part;
  partitions: number;
  messages: number;
  /** The start of its request. */
  sent: number;
  deadline: number;
}

interface Held {
  part: Part;
  batch: Batch;
  weight: number;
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
  const isShared = messages[0]?.operation && new Set(messages.map((it) => it.operation?.id)).size < messages.length;
  if (!isShared) return [...partitions.values()];
  let batches: Message[][] = [];
  for (const own of partitions.values()) {
    const ids = new Set(own.map(({ operation }) => operation?.id));
    const joined = batches.filter((batch) => batch.some(({ operation }) => ids.has(operation?.id)));
    batches = [...batches.filter((batch) => !joined.includes(batch)), [...joined, own].flat()];
  }
  return batches;
}

export class Dispatcher {
  readonly #parts: Part[] = [];
  readonly #joining: Subscription[] = [];
  readonly #waiting: Held[] = [];
  /** The stalled handlers that have their response, and need capacity again. */
  readonly #resuming: Latch[] = [];
  readonly #reservations = new Set<Reservation>();
  readonly #leases = new Set<Lease>();
  readonly #size = new PopSize();
  /** The handlers that count towards `concurrency`. */
  #running = 0;
  // What is waiting, running or finished, plus the reservations.
  #partitions = 0;
  #weight = 0;
  /** A moving average. */
  #batchSeconds = 2 * PREFETCH_SECONDS;
  #changed = new Latch();

  /** `subscribe` passes a subscription for each shard of the queue to `add`, when it is ready. */
  constructor(
    private readonly run: Run,
    private readonly subscribe: (add: (subscription: Subscription) => void) => Promise<void>,
  ) {}

  get subscriptions(): Subscription[] {
    return [...this.#parts.filter((part) => !part.isRetired).map((part) => part.subscription), ...this.#joining];
  }

  /** The number of shards of the queue, including those that are not ready. */
  get #shards(): number {
    return this.#parts.at(-1)?.subscription.source.shards ?? 1;
  }

  get #isSpread(): boolean {
    return this.#shards > 1;
  }

  join(): Promise<void> {
    return this.subscribe((subscription) => {
      this.#joining.push(subscription);
      this.#changed.set();
    });
  }

  async serve(): Promise<void> {
    const { run } = this;
    onAbort(run.background.signal, () => this.#changed.set());
    try {
      while (!run.isStopping || this.#waiting.length || this.#parts.some((part) => part.isBusy)) {
        const time = now();
        this.#changed = new Latch();
        run.keeper.catchUp();
        for (const subscription of this.#joining.splice(0)) {
          this.#parts.push(new Part(subscription));
          subscription.start?.();
        }
        const expiring = () => (this.#isSpread ? [...this.#reservations] : []);
        for (const reservation of expiring()) if (time >= reservation.deadline) this.#unreserve(reservation);
        this.#startBatches(time);
        for (const part of this.#parts) {
          this.#sendSteps(part, time);
          this.#sendReports(part, time);
        }
        this.#keepPolling(time);
        const timed = [this.#waiting[0], ...expiring(), ...this.#parts.flatMap((it) => [it.steps[0], it.finished[0]])];
        const deadlines = timed.map((each) => each?.deadline ?? Infinity);
        for (const { popAfter } of this.#parts) if (popAfter > time) deadlines.push(popAfter);
        await this.#changed.wait(Math.min(...deadlines) - time, run.foreground.signal);
        await setImmediate(); // collects the handlers that end together
      }
    } finally {
      for (const lease of this.#leases) {
        lease.stopRenewal();
        lease.share = undefined;
        for (const batch of lease.batches) run.foreground.logUnrecorded(batch.steps);
      }
      for (const each of this.#parts.flatMap((part) => part.steps)) each.resolve(undefined);
    }
  }

  #spawn({ active }: Part, kind: keyof Part["active"], work: Promise<void>): void {
    active[kind]++;
    this.run.spawn(
      work.finally(() => {
        active[kind]--;
        this.#changed.set();
      }),
    );
  }

  #startBatches(time: number): void {
    const isFree = () => this.#running < this.#parts[0]!.subscription.concurrency;
    for (; this.#resuming[0] && isFree(); this.#running++) this.#resuming.shift()!.set();
    for (let held; (held = this.#waiting[0]); this.#waiting.shift()) {
      if (isFree()) {
        this.#running++;
        this.#spawn(
          held.part,
          "handlers",
          this.#handle(held).finally(() => this.#running--),
        );
      } else if (time >= held.deadline || !this.run.intake.isOpen) {
        // The worker has taken too much, which must not count towards `maxDeliveries`.
        held.batch.handBack(held.batch.messages[0]!, this.#isSpread || time >= held.deadline ? UNCOUNTED_SECONDS : 0);
        held.batch.hasEnded = true;
        held.part.finished.push({ ...held, deadline: time });
        held.part.hasReturned = true;
        this.#batchSeconds = START_SECONDS;
        this.#size.reset();
      } else {
        return;
      }
    }
  }

  /** A handler gives up its capacity while its shard does not respond, and continues when it has it back. */
  async #waitFor<T>({ part, weight }: Held, request: Promise<T>): Promise<T> {
    const job = new Job(() => request);
    if (await job.ended.wait(STALL_SECONDS)) return job.result;
    this.#hold(part, -1, -weight);
    this.#running--;
    part.stalled++;
    this.#changed.set();
    await job.ended.wait(Infinity);
    const turn = new Latch();
    this.#hold(part, 1, weight);
    this.#resuming.push(turn);
    this.#changed.set();
    await turn.wait(Infinity, this.run.foreground.signal);
    part.stalled--;
    return job.result;
  }

  async #handle(held: Held): Promise<void> {
    const { part, batch } = held;
    const started = now();
    if (this.#isSpread) batch.waitFor = (request) => this.#waitFor(held, request);
    if (batch.messages.length > part.subscription.batchSize) batch.returnAt = started + START_SECONDS;
    await part.subscription.handleAll(batch);
    batch.hasEnded = true;
    const ended = now();
    this.#batchSeconds += (Math.min(ended - started, START_SECONDS) - this.#batchSeconds) / 8;
    this.#size.record(batch.completed, ended - started, Math.min(batch.lease.width, part.subscription.concurrency));
    part.finished.push({ part, batch, weight: held.weight, deadline: ended + ACK_SECONDS });
  }

  /** The messages of the next pop. If a lease cannot be shared, a larger one would put more messages at risk. */
  #batchSize({ subscription }: Part): number {
    const adapts = subscription.options.batch === undefined && subscription.sharesLeases();
    return adapts ? this.#size.value : subscription.batchSize;
  }

  #hold(part: Part, partitions: number, weight: number): void {
    part.partitions += partitions;
    this.#partitions += partitions;
    this.#weight += weight;
  }

  #count({ subscription }: Part, started: number, ended: number): void {
    subscription.batchesStarted += started;
    subscription.batchesEnded += ended;
    this.run.intake.held += started - ended;
    if (subscription.reserve) this.run.intake.heldEffects += started - ended;
  }

  #share(part: Part, steps: Step[]): Promise<StepResult[] | undefined> {
    this.#changed.set();
    return new Promise((resolve) => part.steps.push({ steps, resolve, deadline: now() + ACK_SECONDS }));
  }

  #sendSteps(part: Part, time: number): void {
    const { steps, active } = part;
    while (steps[0]) {
      if (active.steps && steps.length < MAX_PARTITIONS && time < steps[0].deadline) return;
      this.#spawn(part, "steps", this.#takeSteps(part, steps.splice(0, MAX_PARTITIONS)));
    }
  }

  async #takeSteps({ subscription }: Part, shared: Steps[]): Promise<void> {
    const steps = shared.flatMap((each) => each.steps);
    const response = await subscription.session.tryOnce<{ results: StepResult[] }>(STEPS_PATH, { steps });
    for (const each of shared) each.resolve(response?.results.splice(0, each.steps.length));
  }

  /** The partitions that a pop may take, if its request reports so many partitions with this weight. */
  #capacity(part: Part, time: number, partitions = 0, weight = 0): number {
    const { concurrency, reserve } = part.subscription;
    const batchSize = this.#batchSize(part);
    const isFull = this.#weight - weight + POP_WEIGHT > concurrency * POP_WEIGHT;
    if (isFull || !part.mayPop(time) || this.run.isStopping) return 0;
    // A crash costs every leased effect a failure, so none is fetched ahead.
    const target = concurrency * (reserve ? 1 : 1 + Math.floor(PREFETCH_SECONDS / this.#batchSeconds));
    return Math.max(0, Math.min(target - this.#partitions + partitions, batchSize, part.maxPartitions));
  }

  #sendReports(part: Part, time: number): void {
    const { subscription, finished, active } = part;
    while (finished[0]) {
      const batchSize = this.#batchSize(part);
      let [count, messages, weight, isFull] = [0, 0, 0, false];
      while (!isFull && count < finished.length) {
        const held = finished[count++]!;
        messages += held.batch.messages.length;
        weight += held.weight;
        // The daemon takes several failures in one request for a failed batch, and would allow extra retries.
        const hasFailed = held.batch.acks.at(-1)?.status === "failed";
        isFull = hasFailed || messages >= batchSize || count === part.maxPartitions;
      }
      // Its acks may have been sent already, and a pop without acks would be a long poll.
      const { acks, steps } = finished[0].batch;
      const mayPop = (acks.length || steps.length) && this.run.intake.isOpen && !subscription.breaker?.isOpen;
      const remaining = { partitions: part.partitions - count, poppedAt: part.poppedAt };
      const yields = this.#parts.some((other) => other !== part && other.mayPoll(time) && byNeed(other, remaining) < 0);
      const partitions = mayPop && !yields ? this.#capacity(part, time, count, weight) : 0;
      // The result of an effect never waits for another handler, which may kill the process.
      const awaitsHandlers = !yields && (this.#waiting.length || (active.handlers && !partitions));
      const mayGrow = active.reports || (awaitsHandlers && !subscription.reserve);
      if (mayGrow && !isFull && time < finished[0].deadline) return;
      this.#hold(part, -count, -weight);
      this.#spawn(part, "reports", this.#report(part, finished.splice(0, count), partitions));
    }
  }

  async #report(part: Part, finished: Held[], partitions: number): Promise<void> {
    const { subscription } = part;
    const { session } = subscription;
    const steps = finished.flatMap(({ batch }) => batch.steps);
    const acks = finished.map(({ batch }) => batch.acks);
    const body = { steps, acknowledgments: acks.flat(), pop: partitions > 0 };
    const isShared = subscription.reserve && finished.length > 1;
    const reservation = this.#reserve(part, partitions, STALL_SECONDS);
    const path = `${subscription.popPath}&batch=${reservation.messages}&partitions=${partitions || 1}`;
    const limits = { ...session.target, retryFor: isShared ? 0 : Infinity, grows: true, signal: session.signal };
    const sending = partitions
      ? this.run.intake.pop(path, body, subscription.source.shard, limits)
      : session.request<Report>("POST", path, body, limits);
    const report = await sending.catch((error: unknown): Report | null => {
      if (isShared || (partitions && hasCode(error, ...RECOVERABLE))) return null;
      // The queue or the group was deleted. A rule may have given the queue's name to other shards.
      if (hasCode(error, "wrong_shard", ...RECOVERABLE) && !steps.length) return { steps: [], acks: [], pop: null };
      throw error;
    });
    if (report) {
      session.logRejected(steps, report.steps);
      const released = new Set<unknown>();
      let index = 0;
      for (const [number, { batch }] of finished.entries()) {
        const results = report.acks.slice(index, (index += acks[number]!.length));
        results.forEach(({ leaseReleased }, own) => leaseReleased && released.add(acks[number]![own]!.partitionId));
        if (!subscription.reserve) subscription.reported(batch, allSucceeded(results));
        if (!batch.isAbandoned) batch.lease.batches.delete(batch);
        if (batch.lease.batches.size) batch.forget();
        else if (this.#leases.delete(batch.lease)) batch.lease.stopRenewal();
      }
      const isAccepted = allSucceeded(report.acks);
      if (subscription.reserve) this.#spawn(part, "releases", this.#release(part, finished, released, isAccepted));
      else this.#count(part, 0, finished.length);
    } else {
      for (const held of finished) this.#spawn(part, "reports", this.#report(part, [held], 0));
    }
    this.#receive(report, reservation);
  }

  /** Frees the partitions of effects that no ack has released, as after an unknown outcome. */
  async #release(part: Part, finished: Held[], released: Set<unknown>, isAccepted: boolean): Promise<void> {
    const { subscription } = part;
    const { session } = subscription;
    if (!isAccepted) await session.sleep(REJECTED_SECONDS);
    for (const { batch } of finished) {
      const { lease, messages } = batch;
      for (const message of messages) {
        if (released.has(message.partitionId)) continue;
        released.add(message.partitionId);
        lease.needsRelease = true;
        // A message from the review queue has the name of its original partition, which may be running.
        const running = [...lease.batches].flatMap((each) => each.messages).map(({ partition }) => partition);
        if (running.length && !running.includes(message.partition)) await subscription.release?.(message);
      }
    }
    for (const { batch } of finished) {
      if (batch.lease.needsRelease && !batch.lease.batches.size) {
        batch.lease.needsRelease = false;
        await session.request("POST", subscription.path, { releaseLease: batch.lease.id, pop: false });
      }
      subscription.reported(batch, isAccepted);
    }
    this.#count(part, 0, finished.length);
  }

  #keepPolling(time: number): void {
    for (const part of this.#parts.filter((part) => part.mayPoll(time)).sort(byNeed)) {
      const { concurrency } = part.subscription;
      // A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
      const limit = this.#isSpread ? Math.ceil(concurrency / this.#shards) : concurrency - this.#running;
      const partitions = Math.min(this.#capacity(part, time), limit);
      if (partitions) this.#spawn(part, "polls", this.#longPoll(part, partitions));
    }
  }

  async #longPoll(part: Part, partitions: number): Promise<void> {
    const { source } = part.subscription;
    const reservation = this.#reserve(part, partitions, part.hasReturned ? STALL_SECONDS : IDLE_SECONDS);
    part.hasReturned = false;
    const path = `${await part.subscription.waitToPop()}&batch=${reservation.messages}&partitions=${partitions}`;
    const polling = this.run.intake.poll(path, source.shard, source.background.target).catch(async (error: unknown) => {
      const delay = await part.subscription.recover(error);
      part.popAfter = now() + delay;
      return null;
    });
    const report = await polling.catch((error: unknown) => {
      if (!(error instanceof Rerouted)) throw error;
      part.isRetired = true;
      this.run.spawn(this.join());
      return null;
    });
    this.#receive(report, reservation);
  }

  #reserve(part: Part, partitions: number, seconds: number): Reservation {
    const reservation = { part, partitions, messages: this.#batchSize(part), sent: now(), deadline: now() + seconds };
    if (!partitions) return reservation;
    part.poppedAt = now();
    this.#reservations.add(reservation);
    this.#hold(part, partitions, POP_WEIGHT);
    return reservation;
  }

  #unreserve(reservation: Reservation): void {
    const { part, partitions } = reservation;
    if (this.#reservations.delete(reservation)) this.#hold(part, -partitions, -POP_WEIGHT);
  }

  #receive(report: Report | null, reservation: Reservation): void {
    const { part } = reservation;
    const { subscription } = part;
    this.#unreserve(reservation);
    // After an abort, nothing would stop the renewal of a new lease.
    if (!report || this.run.foreground.signal.aborted) return;
    const popped = parseMessages(report.pop, subscription.queue);
    if (popped[0]) {
      const lease = subscription.keepLease(popped[0].leaseId, report, reservation.sent);
      // An attempt that waits for the rate limit delays its whole request.
      if (!report.limited) lease.share = (steps) => this.#share(part, steps);
      // The message that has crashed a worker may come later. In a small batch, its next crash isolates it.
      if (lease.suspicion) this.#size.reset(lease.terms.seconds);
      const deadline = now() + START_SECONDS;
      for (const messages of divide(popped)) {
        const weight = Math.floor((messages.length * POP_WEIGHT) / reservation.messages);
        this.#waiting.push({ part, batch: new Batch(lease, messages), weight, deadline });
        this.#hold(part, 1, weight);
      }
      lease.width = lease.batches.size;
      this.#leases.add(lease);
      this.#count(part, lease.batches.size, 0);
    }
    part.popAfter = Math.max(part.popAfter, now() + subscription.checkReport(report));
  }
}
