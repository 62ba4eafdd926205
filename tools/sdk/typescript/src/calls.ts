/** Calls the application's functions under a deadline. A promise cannot be cancelled, only asked to end. */

import { show } from "./log.js";
import type { Message, MessageHeaders, ResultId } from "./messages.js";
import { type Call } from "./options.js";
import { checked, checkSuccess, isPending, settle } from "./returns.js";
import { Interrupted, type Session } from "./session.js";
import { Job, now, onAbort } from "./time.js";
import { handling, isTracing } from "./tracing.js";
import { type Watched } from "./watchdog.js";

/** The time that a function has to react to its signal. */
const UNWIND_SECONDS = 0.1;
/** The same when a shutdown has timed out. */
const LAST_UNWIND_SECONDS = 1;

const RESOLVED = Promise.resolve();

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
  /** All messages of a consumer's call. */
  list: Message[] | undefined;
  onProgress: (() => void) | undefined;
  onRecord: ((result: unknown) => void) | undefined;
  readonly #session: Session;
  readonly #controller = new AbortController();
  readonly #deadline: number;
  #watched: Watched | undefined;
  #usesSignal = false;
  /** Nothing waits for its result. */
  #isAbandoned = false;
  /** Reading the controller's signal would create it, which most calls never need. */
  #isAborted = false;
  #hasEnded = false;

  constructor(
    session: Session,
    readonly message: M,
    timeout: number,
    private readonly role: "handler" | "effect" | "lookup" | "confirmed step" | "failed step",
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

  get remainingSeconds(): number {
    return Math.max(0, this.#deadline - now());
  }

  get label(): string {
    return this.#labelFor(this.message);
  }

  #labelFor(message: Message | undefined): string {
    return `the ${this.role}${message ? ` of ${show(message.queue)} for ${show(message.transactionId)}` : ""}`;
  }

  /** Describes a failure for the log. */
  failure(error: unknown, sequel = "", message: Message | undefined = this.message): string {
    return `${this.#labelFor(message)} failed in attempt ${this.attempt}${sequel}: ${this.#session.run.traces.describe(error)}`;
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

  /** Calls `work`. Throws `Overdue` if it is still running after its timeout, or `Interrupted` at a shutdown. */
  async run(work: () => unknown): Promise<unknown> {
    const { run, signal } = this.#session;
    const isBackground = signal === run.background.signal;
    const cancelled = isBackground ? signal : run.interruption;
    if (cancelled.aborted) this.#abort(cancelled.reason as Error);
    const watched = (this.#watched = run.watchdog.enter(this.#deadline));
    const outcome = this.#outcome(work, watched);
    // A function that does not wait has ended after this, and needs no timer and no listener.
    await RESOLVED;
    if (this.#hasEnded) return await outcome;
    const unlisten = onAbort(cancelled, (reason) => this.#abort(reason));
    const job = new Job(() => outcome);
    const hasEnded = await job.ended.wait(this.remainingSeconds, cancelled).catch(() => false);
    unlisten();
    if (hasEnded) return job.result;
    if (cancelled.aborted) return this.#unwind(job, isBackground ? 0 : LAST_UNWIND_SECONDS);
    this.#expire();
    if (await job.ended.wait(UNWIND_SECONDS)) return job.result;
    void run.watchdog.follow(watched, job, this.label);
    throw new Overdue(job);
  }

  async #unwind(job: Job, seconds: number): Promise<unknown> {
    this.#isAbandoned = !(await job.ended.wait(seconds, this.#session.signal).catch(() => false));
    if (this.#isAbandoned || job.failed) throw new Interrupted(this.#isAbandoned);
    return job.result;
  }

  /** Code that catches its own abort has not heard from the provider, so only an effect's result counts after it. */
  async #outcome(work: () => unknown, watched: Watched): Promise<unknown> {
    const throwIfInterrupted = () => this.#usesSignal && this.#controller.signal.throwIfAborted();
    let result;
    try {
      this.check();
      result = checked(await work());
      if (isPending(result)) result = await settle(result);
    } catch (error) {
      throwIfInterrupted();
      throw error;
    } finally {
      this.#hasEnded = true;
      this.#session.run.watchdog.leave(watched);
    }
    if (this.role === "lookup") this.check();
    else if (this.role !== "effect") checkSuccess(result);
    if (!this.onRecord || result === undefined || result === null) throwIfInterrupted();
    else if (this.#isAbandoned) this.onRecord(result);
    return result;
  }

  /** Waits for an overdue function, and returns its outcome. Throws `overdue` if the worker gives it up. */
  async outlast(overdue: Overdue): Promise<unknown> {
    const { job } = overdue;
    const { log, run } = this.#session;
    log.warn(`${this.label} is still running after its timeout; pass call.signal to everything that it waits for`);
    if (await job.ended.wait(Infinity, run.watchdog.patience).catch(() => false)) return job.result;
    this.#isAbandoned = true;
    throw this.#watched?.isStuck ? overdue : new Interrupted(true);
  }

  /** Runs `work` in a span. By default, an overdue function keeps its partition until it ends. */
  deliver(
    this: RunningCall,
    span: "process" | "confirm" | "conclude",
    work: () => unknown,
    whenOverdue = (overdue: Overdue) => this.outlast(overdue),
  ): Promise<unknown> {
    const run = () =>
      this.run(work).catch((error: unknown) => {
        if (error instanceof Overdue) return whenOverdue(error);
        throw error;
      });
    const intercept = span === "process" ? this.#session.run.intercept : undefined;
    const call = intercept ? () => intercept(this.message.queue, run) : run;
    return isTracing() ? handling(span, this.list ?? [this.message], this.attempt, call) : call();
  }
}
