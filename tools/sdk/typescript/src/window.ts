/**
 * Keeps an attempt's `callBefore` ahead of a handler that has exceeded its timeout.
 *
 * The daemon accepts no `did_not_happen` before that time, so neither a worker nor an operator can allow a second call.
 */

import { WindowLost } from "./errors.js";
import { type Ledger } from "./ledger.js";
import { textOf } from "./log.js";
import { type Operation } from "./messages.js";
import { LOST_RACE } from "./reconciler.js";
import { type Session } from "./session.js";
import { type Terms } from "./terms.js";
import { type Job, now, secondsBetween } from "./time.js";

// An extension covers as much time as the call has taken so far, within these limits.
const MIN_EXTENSION_SECONDS = 6;
const MAX_EXTENSION_SECONDS = 60;

export class Window {
  readonly attempt: number;

  /** `record` is the response to the `attempt` step, and `opened` the time before that step was sent. */
  constructor(
    private record: Operation,
    private readonly opened: number,
  ) {
    this.attempt = record.attempts ?? 1;
  }

  /** The time until `callBefore`. */
  get remaining(): number {
    const { attempt } = this.record;
    return attempt?.callBefore ? this.opened + secondsBetween(attempt.openedAt, attempt.callBefore) - now() : -1;
  }

  /** Returns when the handler has ended or the outcome is decided. Aborts the worker if the window runs out. */
  async keepOpen(session: Session, ledger: Ledger, terms: Terms, job: Job): Promise<void> {
    const { grace } = terms;
    for (let pause = 0.1; ;) {
      const hasEnded = await job.ended.wait(pause, session.signal);
      if (hasEnded && (!job.failed || this.remaining >= grace)) return;
      const age = now() - this.opened;
      const extension = hasEnded ? 0 : Math.min(Math.max(MIN_EXTENSION_SECONDS, age), MAX_EXTENSION_SECONDS);
      const step = ledger.marked(terms.lookupStep(this.record, 1, Math.ceil(age + extension + grace)));
      // A process that was suspended beyond the window still gets one try.
      const result: { operation?: Operation; error?: string } = await session
        .within(Math.max(0.5, this.remaining - grace / 2), (limited) => limited.step(step, LOST_RACE))
        .catch((error: unknown) => ({ error: textOf(error) }));
      if (hasEnded || (job.ended.isSet && !result.operation)) return;
      if (!result.operation) {
        const text =
          `operation ${this.record.id}: the handler is still running, and its time window cannot be extended: ` +
          `${result.error}. End this process now, or the effect may happen twice`;
        session.log.error(text);
        return session.run.abort(new WindowLost(text));
      }
      this.record = result.operation;
      if (
        !["attempt_open", "effect_indeterminate"].includes(this.record.state) ||
        this.record.attempts !== this.attempt
      )
        return;
      // The step has no effect until the unknown outcome is recorded.
      pause = this.remaining > grace + extension / 2 ? extension / 3 : 0.1;
    }
  }
}
