/**
 * Tracks the application's running functions, and ends a worker in which one outlives its cancellation.
 *
 * Nothing can stop such a function except the end of the process. The worker first finishes its other jobs.
 */

import { CombError } from "./errors.js";
import { DEADLINE, EXIT_SECONDS, PULSE, STUCK_SECONDS } from "./renewal/protocol.js";
import type { Run } from "./session.js";
import { type Job, now, sharedController } from "./time.js";

const PULSE_SECONDS = 0.25;
/** A longer interval between two pulses is a stall. */
const STALL_SECONDS = 0.5;

/** A running function. */
export type Watched = { deadline: number; isStuck?: true };

export class Watchdog {
  /** For the renewal thread, which watches for a blocked event loop. */
  readonly shared = new Float64Array(new SharedArrayBuffer(16));
  readonly #patience = sharedController();
  readonly #running = new Set<Watched>();
  #timer: NodeJS.Timeout | undefined;
  #pulsedAt = now();
  #stall = { start: 0, end: 0 };
  #hasFailed = false;

  /** `mayExit` is true if the worker handles the process's signals. */
  constructor(
    private readonly run: Run,
    readonly mayExit: boolean,
  ) {}

  /** Aborted when the worker stops waiting for functions that have exceeded their timeout. */
  get patience(): AbortSignal {
    return this.#patience.signal;
  }

  /** The earliest time at which a response may have arrived that is read now. */
  get arrival(): number {
    this.#pulse();
    return this.#pulsedAt < this.#stall.end + STALL_SECONDS ? this.#stall.start : this.#pulsedAt;
  }

  start(): void {
    this.#timer = setInterval(() => this.#pulse(), PULSE_SECONDS * 1000);
  }

  #pulse(): void {
    const time = now();
    if (time - this.#pulsedAt > STALL_SECONDS) this.#stall = { start: this.#pulsedAt, end: time };
    this.#pulsedAt = time;
    this.shared[PULSE]!++;
    const { size } = this.#running;
    if (this.#hasFailed && this.run.intake.held <= size && [...this.#running].every(({ isStuck }) => isStuck))
      this.giveUp();
  }

  giveUp(): void {
    this.#patience.abort(this.run.background.signal.reason);
  }

  enter(deadline: number): Watched {
    const watched = { deadline };
    this.#running.add(watched);
    this.shared[DEADLINE] = Math.max(this.shared[DEADLINE]!, watched.deadline);
    return watched;
  }

  leave(watched: Watched): void {
    this.#running.delete(watched);
    if (watched.deadline < this.shared[DEADLINE]!) return;
    let latest = 0;
    for (const { deadline } of this.#running) latest = Math.max(latest, deadline);
    this.shared[DEADLINE] = latest;
  }

  /** Follows a function that is still running after its timeout. */
  async follow(watched: Watched, job: Job, label: string): Promise<void> {
    if (await job.ended.wait(STUCK_SECONDS, this.patience).catch(() => true)) return;
    watched.isStuck = true;
    const text =
      `${label} is still running ${STUCK_SECONDS} s after its timeout, so the worker stops; ` +
      "pass call.signal to everything that it waits for, or raise timeoutSeconds";
    this.run.transport.log.error(text);
    this.fail(new CombError(text));
  }

  fail(error: Error): void {
    this.#hasFailed = true;
    this.run.fail(error);
  }

  /** Runs at the end of the run. The timer fires only if something keeps the process alive. */
  close(): void {
    clearInterval(this.#timer);
    if (!this.mayExit || !this.#running.size) return;
    if (this.#hasFailed) process.exitCode ||= 1;
    const seconds = this.#hasFailed ? EXIT_SECONDS : STUCK_SECONDS + EXIT_SECONDS;
    setTimeout(() => this.#running.size && process.exit(1), seconds * 1000).unref();
  }
}
