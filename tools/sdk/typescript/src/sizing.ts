/** Chooses the number of messages per pop for a handler without the option `batch`. */

import { DEFAULT_BATCH } from "./options.js";
import { now } from "./time.js";

const MAX_BATCH = 200;
/** The time in which the handler should finish the messages of a pop. */
const HOLD_SECONDS = 0.25;

export class PopSize {
  value = DEFAULT_BATCH;
  #smallUntil = 0;

  /**
   * Grows by the messages that a batch has completed, and drops at once to what its pace allows.
   *
   * `width` is the number of partitions of its pop that can run at the same time.
   */
  record(completed: number, seconds: number, width: number): void {
    if (now() < this.#smallUntil) return;
    const affordable = Math.floor((Math.max(completed, 1) * width * HOLD_SECONDS) / seconds);
    this.value = Math.max(DEFAULT_BATCH, Math.min(this.value + completed, affordable, MAX_BATCH));
  }

  /** Returns to the initial size, and keeps it for this long. */
  reset(seconds = 0): void {
    this.value = DEFAULT_BATCH;
    this.#smallUntil = Math.max(this.#smallUntil, now() + seconds);
  }
}
