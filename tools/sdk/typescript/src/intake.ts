/**
 * Stops a worker from taking messages, at a shutdown and while a suspect runs alone.
 *
 * A suspect is a batch whose lease has expired. If it kills the process, every lease of that process counts a
 * failure, so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.
 */

import { randomUUID } from "node:crypto";
import type { Report } from "./messages.js";
import { now, onAbort, sharedController, sleep } from "./time.js";
import type { Limits, Target, Transport } from "./transport.js";

export const POLL_SECONDS = 20;
// A suspect that has deliveries to spare waits this long for consumers, and they wait this long for it.
export const BRIEF_SECONDS = 1;
// The wait for effects, whose outcomes a crash would make unknown, and the first wait for an empty worker.
export const DRAIN_SECONDS = 10;
// The wait for effects grows with a suspect's deliveries, up to this many.
const MAX_DRAIN_FACTOR = 30;
// The time for the daemon to notice closed connections, after which it sends nothing more to their polls.
const DISCONNECT_SECONDS = 0.05;
const RETURN_SECONDS = 3;
// The time that the response to a long poll may take after its wait.
const POLL_MARGIN_SECONDS = 5;

export class Intake {
  /** The ids of the polls whose response has not been read, with their shards. */
  readonly #polls = new Map<string, number>();
  #closed = sharedController();
  #closedAt = 0;
  #nextSuspectAt = 0;
  #turn = 0;
  #emptySeconds = DRAIN_SECONDS;
  /** The batches that were received and are not reported yet. */
  held = 0;
  heldEffects = 0;
  hasEffects = false;
  /** Until then, a batch with one expired lease gets no head start, because the jobs are long. */
  parallelUntil = 0;

  constructor(
    private readonly transport: Transport,
    private readonly stopping: AbortSignal,
  ) {
    onAbort(stopping, () => this.#closed.abort());
  }

  get isOpen(): boolean {
    return !this.#closed.signal.aborted;
  }

  get takesSuspect(): boolean {
    return this.isOpen && now() >= this.#nextSuspectAt;
  }

  reopen(nextSuspectIn: number): void {
    this.#nextSuspectAt = now() + nextSuspectIn;
    if (!this.isOpen && !this.stopping.aborted) this.#closed = sharedController();
  }

  /** Sends a pop. Each try has an id, so that the messages of a lost response can be returned. */
  async pop(path: string, body: unknown, shard: number, limits: Limits): Promise<Report> {
    let [id, text] = ["", ""];
    const parameters = () => {
      this.#polls.delete(id);
      id = randomUUID();
      if (limits.wait) this.#polls.set(id, shard);
      return `&pollId=${id}`;
    };
    const onDoubt = () => void (id && this.#giveBack(id, shard));
    try {
      const hooks = { parameters, onDoubt, onText: (received: string) => (text = received) };
      const report = await this.transport.request<Report>("POST", path, body, Object.assign(hooks, limits));
      report.text = text;
      return report;
    } finally {
      if (!limits.signal?.aborted) this.#polls.delete(id);
    }
  }

  /** Waits for messages. Returns null if it is interrupted. */
  async poll(path: string, shard: number, target: Target): Promise<Report | null> {
    while (!this.isOpen) await sleep(0.02, this.stopping);
    const { signal } = this.#closed;
    const limits = { ...target, retryFor: Infinity, wait: POLL_SECONDS, timeout: POLL_MARGIN_SECONDS, signal };
    return this.pop(path, {}, shard, limits).catch((error: unknown) => {
      if (signal.aborted) return null;
      throw error;
    });
  }

  async #giveBack(id: string, shard: number): Promise<void> {
    const path = `/api/v1/polls/${id}`;
    const options = { retryFor: 0, route: () => shard, signal: AbortSignal.timeout(RETURN_SECONDS * 1000) };
    try {
      const { leases } = await this.transport.request<{ leases: number }>("GET", path, undefined, options);
      if (leases) await this.transport.request("POST", `${path}/return`, {}, options);
    } catch {
      // The leases expire instead.
    }
  }

  /** Returns the messages that were on their way to cancelled polls. */
  async returnPolls(): Promise<void> {
    const polls = [...this.#polls];
    this.#polls.clear();
    if (polls.length) await sleep(DISCONNECT_SECONDS);
    await Promise.all(polls.map(([id, shard]) => this.#giveBack(id, shard)));
  }

  /** Gives a suspect its turn. Other messages then get as much time as they have lost, before the next suspect. */
  async whileClosed(work: () => Promise<void>): Promise<void> {
    const turn = ++this.#turn;
    this.#closedAt = now();
    this.#closed.abort();
    try {
      await this.returnPolls();
      await work();
    } finally {
      const lost = now() - this.#closedAt;
      if (turn === this.#turn) this.reopen(!this.isOpen && lost >= BRIEF_SECONDS ? lost : 0);
    }
  }

  async #wait(condition: () => boolean, seconds: number): Promise<boolean> {
    while (!condition() && now() < this.#closedAt + seconds && !this.stopping.aborted) await sleep(0.01);
    return condition();
  }

  /** How long a consumer's suspect and the effects wait for each other. It grows until it covers the crash. */
  separation(deliveries: number): number {
    return this.hasEffects ? DRAIN_SECONDS * Math.min(deliveries, MAX_DRAIN_FACTOR) : BRIEF_SECONDS;
  }

  /** Waits a limited time for the other batches. */
  async drain(ownEffects: number, seconds: number): Promise<void> {
    await this.#wait(() => this.held <= 1, BRIEF_SECONDS);
    await this.#wait(() => this.heldEffects <= ownEffects, seconds);
  }

  /** Whether all other batches end in time. One may need another message, so the wait is limited, but grows. */
  async empty(): Promise<boolean> {
    const isEmpty = await this.#wait(() => this.held <= 1, this.#emptySeconds);
    this.#emptySeconds = isEmpty ? DRAIN_SECONDS : 2 * this.#emptySeconds;
    return isEmpty;
  }
}
