/** Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt. */

import { show } from "./log.js";
import { type Session } from "./session.js";
import { MAX_BACKOFF_SECONDS, nextDelay, now } from "./time.js";

// The longest wait for a probe with a message that has not failed here. Every second probe takes the newest one.
const MAX_PROBE_SECONDS = 12;
// After a successful probe, pops stay at its position for this long, because the front may still be bad.
const STAY_SECONDS = 30;
const MAX_REMEMBERED = 10_000;
// The first probes are followed by a search: a limited number of quick probes. A run of bad messages can hide the
// healthy ones in every partition, so the search first follows one partition, and then spreads over the backlog.
const FIRST_PROBES = 3;
// The probes of both parts, as multiples of the limit. There are fewer if each unknown outcome needs an operator.
const SEARCH_FACTORS = { depth: 64, width: 6 };
const MANUAL_SEARCH_FACTORS = { depth: 6, width: 2 };
// Repeats are delivered before the rest of their partition, so they are deferred for this long after each step in it.
const DEFER_SECONDS = 10;
const SEARCH_SECONDS = 0.25;
// A successful probe shows that bad and healthy messages may be mixed, so it doubles the run that opens the breaker.
// If it was in the followed partition, the rest of that search may be used for the runs in the other partitions.
// The configured limit applies again after a minute without a newly failed operation.
const MAX_TOLERANCE = 8;
const TOLERANT_SECONDS = 60;

/** Where in the backlog the n-th probe looks, in percent from the oldest partition. */
function positionOf(probe: number, searching: boolean): number {
  if (searching) return ((probe * 61) % 100) + 1;
  return [100, 50, 0][probe] ?? (probe % 2 ? 100 : Math.floor(Math.random() * 100));
}

/** Automatic partitions have the same names on every shard. */
type Place = { shard: number; partition: string };

/** Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time. */
export class Breaker {
  // One message that keeps failing says nothing about the others, so each operation counts once.
  readonly #failed = new Set<string>();
  #count = 0;
  #probes = 0;
  #position = 0;
  #probing = false;
  #searching = false;
  #tolerance = 1;
  #tolerantUntil = 0;
  #delay = 0;
  #probeAt = 0;
  #repeatAt = 0;
  #popAt = 0;
  #stayUntil = 0;
  #followed: Place = { shard: 0, partition: "" };
  #depth = 0;
  #spare = 0;
  #followsNext = false;
  #followedAt = 0;
  #defersUntil = 0;

  constructor(
    private readonly session: Session,
    private readonly queue: string,
    private readonly limit: number,
  ) {}

  get isOpen(): boolean {
    return this.limit > 0 && this.#count >= this.limit * this.#tolerance;
  }

  /** The `probe` parameter of the next pop. */
  get position(): number {
    return this.isOpen || now() < this.#stayUntil ? this.#position : 0;
  }

  #follows({ shard, partition }: Place): boolean {
    return shard === this.#followed.shard && partition === this.#followed.partition;
  }

  #blocks(until: number): boolean {
    return this.isOpen && (this.#probing || now() < until);
  }

  /** Returns when a message may be popped, with the partition if the probe needs a certain one. */
  async wait(shard: number): Promise<string | undefined> {
    while (this.#blocks(Math.max(this.#probeAt, this.#popAt))) await this.session.sleep(0.1);
    const follows = this.#followsNext && shard === this.#followed.shard;
    if (follows) this.#followsNext = false;
    const isQuick = !follows && this.#searching && now() < this.#probeAt + this.#delay;
    this.#popAt = now() + (isQuick ? SEARCH_SECONDS : Math.max(1, this.#delay / MAX_PROBE_SECONDS));
    return follows ? this.#followed.partition : undefined;
  }

  /** The delay for a repeat that is in the way of the search. It grows, so that the search gets past all. */
  deferral(operation: string, place: Place): number | undefined {
    if (!this.isOpen || !this.#failed.has(operation)) return undefined;
    this.#position = 100; // from there, the daemon looks furthest for a new message
    if (!this.#depth || now() >= this.#defersUntil) return undefined;
    if (this.#follows(place)) [this.#followsNext, this.#popAt] = [true, now()];
    return Math.min(1 + now() - this.#followedAt, MAX_BACKOFF_SECONDS);
  }

  /** Runs `attempt` if the handler may be called, and returns undefined otherwise. */
  admit(operation: string, place: Place, attempt: () => Promise<boolean>): Promise<boolean> | undefined {
    if (!this.isOpen) return attempt();
    // Repeats wait longer, because each uses up a failure budget.
    if (this.#blocks(this.#failed.has(operation) ? this.#repeatAt : this.#probeAt)) {
      // Another probe came in between.
      if (this.#depth && this.#follows(place) && !this.#failed.has(operation)) this.#followsNext = true;
      return undefined;
    }
    this.#probing = true;
    return attempt().finally(() => (this.#probing = false));
  }

  known(): void {
    if (this.isOpen) {
      this.session.log.warn(`resuming the effect on ${show(this.queue)}: an outcome is known again`);
      this.#stayUntil = now() + STAY_SECONDS;
      this.#tolerance = Math.max(Math.min(2 * this.#tolerance, MAX_TOLERANCE), this.#spare);
    }
    this.#delay = this.#count = this.#probes = this.#depth = 0;
    this.#followsNext = false;
  }

  unknown(operation: string, place: Place, resolvesItself: boolean): void {
    const wasOpen = this.isOpen;
    const isNew = !this.#failed.has(operation);
    if (isNew) {
      if (now() > this.#tolerantUntil) this.#tolerance = 1;
      this.#tolerantUntil = now() + TOLERANT_SECONDS;
      this.#count++;
    }
    this.#failed.add(operation);
    if (this.#failed.size > MAX_REMEMBERED) this.#failed.delete(this.#failed.values().next().value!);
    if (!this.isOpen || (wasOpen && !this.#probing)) return;
    // The handler works, so the search starts at once.
    if (!wasOpen && this.#tolerance > 1) [this.#probes, this.#delay] = [FIRST_PROBES, 1];
    const { depth, width } = resolvesItself ? SEARCH_FACTORS : MANUAL_SEARCH_FACTORS;
    if (this.#probes === FIRST_PROBES && isNew) {
      this.#followed = place;
      this.#depth = depth * this.limit;
      this.#followedAt = now();
      this.#probes++;
    }
    if (this.#depth && this.#follows(place) && isNew) {
      this.#defersUntil = now() + DEFER_SECONDS;
      this.#depth--;
      this.#followsNext = true;
      this.#probeAt = this.#repeatAt = this.#popAt = now();
      this.#position = 100;
      this.#spare = Math.floor(this.#depth / this.limit);
      return;
    }
    this.#spare = 0;
    const searched = this.#probes - FIRST_PROBES;
    this.#searching = isNew && searched >= 0 && searched < width * this.limit;
    if (!this.#searching) this.#delay = nextDelay(this.#delay);
    const delay = this.#searching ? SEARCH_SECONDS : Math.min(this.#delay, MAX_PROBE_SECONDS);
    this.#probeAt = now() + delay;
    this.#repeatAt = now() + this.#delay;
    this.#position = positionOf(this.#probes, this.#searching);
    // Only a new operation can start the search, so a repeat must not take its turn.
    if (this.#probes !== FIRST_PROBES) this.#probes++;
    this.session.log.error(
      `pausing the effect on ${show(this.queue)} after repeated unknown outcomes; ` +
        `probing with one message in ${delay} s. ` +
        "If only some messages are bad, throw NoEffect for those that certainly had none, or increase pauseAfter",
    );
  }
}
