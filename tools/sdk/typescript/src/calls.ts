/** Calls the application's functions under a deadline. A promise cannot be cancelled, only asked to end. */

import { show } from "./log.js";
import type { Message, MessageHeaders, ResultId } from "./messages.js";
import { type Call } from "./options.js";
import { checked, isPending, settle } from "./returns.js";
import { type Session } from "./session.js";
import { Job, MAX_BACKOFF_SECONDS, now, onAbort } from "./time.js";
import { handling } from "./tracing.js";

/** The time that a function has to react to its signal. */
const UNWIND_SECONDS = 0.1;

/** A function has exceeded its timeout and is still running. */
export class Overdue extends Error {
  override name = "TimeoutError";

  constructor(readonly job: Job) {
    super("the function did not finish within its timeout, and is still running");
  }
}

export class RunningCall<M extends Message | undefined = Message> implements Call<M> {
  readonly headers: MessageHeaders;
  attempt: number;
  onProgress: (() => void) | undefined;
  onRecord: ((result: unknown) => void) | undefined;
  readonly #session: Session;
  readonly #controller = new AbortController();
  readonly #deadline: number;
  #usesSignal = false;
  /** Reading the controller's signal would create it, which most calls never need. */
  #isAborted = false;

  constructor(
    session: Session,
    readonly message: M,
    timeout = Infinity,
  ) {
    this.headers = message?.headers ?? {};
    this.attempt = message?.deliveryAttempt ?? 1;
    this.#session = session;
    this.#deadline = now() + timeout;
  }

  get signal(): AbortSignal {
    this.#usesSignal = true;
    // The timer is late if the event loop was blocked.
    if (this.remainingSeconds === 0) this.#expire();
    return this.#controller.signal;
  }

  get remainingSeconds(): number | undefined {
    return this.#deadline === Infinity ? undefined : Math.max(0, this.#deadline - now());
  }

  readonly check = (): void => {
    if (this.remainingSeconds === 0 || this.#isAborted) this.signal.throwIfAborted();
  };

  readonly progress = (): void => this.onProgress?.();

  readonly record = (result: ResultId): void => {
    if (this.onRecord) this.onRecord(result);
    else
      this.#session.log.error(`the result ${show(result)} is not recorded; call record in an effect without handoff`);
  };

  #abort(reason: Error): void {
    this.#isAborted = true;
    this.#controller.abort(reason);
  }

  #expire(): void {
    this.#abort(new DOMException("the call has exceeded its timeout", "TimeoutError"));
  }

  /** Calls `work`. Throws `Overdue` if it is still running after its timeout. */
  async run(work: () => unknown): Promise<unknown> {
    const cancelled = this.#session.signal;
    const unlisten = onAbort(cancelled, (reason) => this.#abort(reason));
    const job = new Job(() => this.#outcome(work));
    try {
      if (!(await job.ended.wait(this.#deadline - now(), cancelled))) {
        this.#expire();
        if (!(await job.ended.wait(UNWIND_SECONDS, cancelled))) throw new Overdue(job);
      }
      return await job.result;
    } finally {
      unlisten();
    }
  }

  /** Code that catches its own abort has not heard from the provider, so only an effect's result counts after it. */
  async #outcome(work: () => unknown): Promise<unknown> {
    const throwIfInterrupted = () => this.#usesSignal && this.#controller.signal.throwIfAborted();
    this.check();
    let result;
    try {
      result = checked(await work());
      if (isPending(result)) result = await settle(result);
    } catch (error) {
      throwIfInterrupted();
      throw error;
    }
    if (!this.onRecord || result === undefined || result === null) throwIfInterrupted();
    else if (this.#session.signal.aborted) this.onRecord(result);
    return result;
  }

  /** Waits for an overdue function, and returns its outcome. */
  async outlast(this: RunningCall, job: Job): Promise<unknown> {
    for (let delay = 0.25; !(await job.ended.wait(delay, this.#session.signal)); delay = MAX_BACKOFF_SECONDS) {
      this.#session.log.error(
        `the call for ${show(this.message.transactionId)} in ${show(this.message.queue)} is still running after ` +
          "its timeout; pass call.signal to everything that it waits for",
      );
    }
    return job.result;
  }

  /** Runs `work` in a span. By default, an overdue function keeps its partition until it ends. */
  deliver(
    this: RunningCall,
    span: "process" | "confirm" | "conclude",
    work: () => unknown,
    whenOverdue = (overdue: Overdue) => this.outlast(overdue.job),
  ): Promise<unknown> {
    const run = () =>
      this.run(work).catch((error: unknown) => {
        if (error instanceof Overdue) return whenOverdue(error);
        throw error;
      });
    const intercept = span === "process" ? this.#session.run.intercept : undefined;
    return handling(span, this.message, this.attempt, intercept ? () => intercept(this.message.queue, run) : run);
  }
}
