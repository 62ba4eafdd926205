/** Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt. */

import { show } from "./log.js";
import { type Session } from "./session.js";
import { nextDelay, now } from "./time.js";

/** Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time. */
export class Breaker {
  // One message that keeps failing says nothing about the others, so each operation counts once.
  readonly #unknown = new Set<string>();
  #probing = false;
  #delay = 0;
  #probeAt = 0;
  #popAt = 0;

  constructor(
    private readonly session: Session,
    private readonly queue: string,
    private readonly limit: number,
  ) {}

  get isOpen(): boolean {
    return this.limit > 0 && this.#unknown.size >= this.limit;
  }

  #blocks(until: number): boolean {
    return this.isOpen && (this.#probing || now() < until);
  }

  /** Returns when a message may be popped. */
  async wait(): Promise<void> {
    while (this.#blocks(Math.max(this.#probeAt, this.#popAt))) await this.session.sleep(0.1);
    this.#popAt = now() + 1;
  }

  /** Runs `attempt` if the handler may be called, and returns false otherwise. */
  async admit(attempt: () => Promise<boolean>): Promise<boolean> {
    if (!this.isOpen) return attempt();
    if (this.#blocks(this.#probeAt)) return false;
    this.#probing = true;
    return attempt().finally(() => (this.#probing = false));
  }

  known(): void {
    if (this.isOpen) this.session.log.warn(`resuming the effect on ${show(this.queue)}: an outcome is known again`);
    this.#unknown.clear();
    this.#delay = 0;
  }

  unknown(operation: string): void {
    if (this.#unknown.size < this.limit) this.#unknown.add(operation);
    else if (!this.#probing) return;
    if (!this.isOpen) return;
    this.#delay = nextDelay(this.#delay);
    this.#probeAt = now() + this.#delay;
    this.session.log.error(
      `pausing the effect on ${show(this.queue)} after repeated unknown outcomes; ` +
        `probing with one message in ${this.#delay} s`,
    );
  }
}
