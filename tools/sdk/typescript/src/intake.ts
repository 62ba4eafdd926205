/**
 * Stops a worker from taking messages, at a shutdown and while a suspect runs alone.
 *
 * A suspect is a batch whose leases keep expiring. If it kills the process, every lease of that process counts a
 * failure, so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.
 */

import { randomUUID } from "node:crypto";
import { now, onAbort, sharedController, sleep } from "./time.js";
import { type Transport } from "./transport.js";

export const POLL_SECONDS = 20;
// A suspect waits this long for the other handlers, and they wait this long for it, so that a slow one stalls nothing.
const ALONE_SECONDS = 10;
// After a suspect that ran at least this long, other messages get as much time before the next suspect.
const SLOW_SECONDS = 1;
// The time for the daemon to notice closed connections, after which it sends nothing more to their polls.
const DISCONNECT_SECONDS = 0.05;
const RETURN_SECONDS = 3;

export class Intake {
  /** The ids of the polls whose response has not been read. */
  readonly #polls = new Set<string>();
  #closed = sharedController();
  hasSuspect = false;
  nextSuspectAt = 0;
  /** The batches that were received and are not reported yet. */
  held = 0;

  constructor(
    private readonly transport: Transport,
    private readonly stopping: AbortSignal,
  ) {
    onAbort(stopping, () => this.#closed.abort());
  }

  get isOpen(): boolean {
    return !this.#closed.signal.aborted;
  }

  #reopen(): void {
    if (!this.isOpen && !this.stopping.aborted) this.#closed = sharedController();
  }

  /** Waits for messages. Returns null if it is interrupted. */
  async poll<T>(path: string): Promise<T | null> {
    while (!this.isOpen) await sleep(0.02, this.stopping);
    const id = randomUUID();
    const options = { retryFor: Infinity, wait: POLL_SECONDS, signal: this.#closed.signal };
    this.#polls.add(id);
    try {
      const response = await this.transport.request<T>("POST", `${path}&pollId=${id}`, {}, options);
      this.#polls.delete(id);
      return response;
    } catch (error) {
      if (options.signal.aborted) return null;
      throw error;
    }
  }

  /** Returns the messages that were on their way to cancelled polls. If that fails, their leases expire. */
  async returnPolls(): Promise<void> {
    const giveBack = async (id: string) => {
      const path = `/api/v1/polls/${id}`;
      const options = { retryFor: 0, signal: AbortSignal.timeout(RETURN_SECONDS * 1000) };
      const { leases } = await this.transport.request<{ leases: number }>("GET", path, undefined, options);
      if (leases) await this.transport.request("POST", `${path}/return`, {}, options);
    };
    if (this.#polls.size) await sleep(DISCONNECT_SECONDS);
    await Promise.allSettled([...this.#polls].map(giveBack));
    this.#polls.clear();
  }

  /** Empties the worker for the caller's batch. There must be no other suspect. */
  async alone(work: () => Promise<void>): Promise<void> {
    const deadline = now() + ALONE_SECONDS;
    this.hasSuspect = true;
    this.#closed.abort();
    await this.returnPolls();
    while (this.held > 1 && now() < deadline && !this.stopping.aborted) await sleep(0.01);
    const timer = setTimeout(() => this.#reopen(), ALONE_SECONDS * 1000);
    try {
      const started = now();
      await work();
      const seconds = now() - started;
      if (seconds >= SLOW_SECONDS) this.nextSuspectAt = now() + Math.min(seconds, ALONE_SECONDS);
    } finally {
      clearTimeout(timer);
      this.hasSuspect = false;
      this.#reopen();
    }
  }
}
