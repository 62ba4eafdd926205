/** The tasks of one run of a worker, and their requests. */

import { Cancelled, CombError } from "./errors.js";
import { Intake } from "./intake.js";
import { type Logger, show, Traces } from "./log.js";
import { type Step, type StepResult, STEPS_PATH } from "./messages.js";
import { Keeper } from "./renewal/keeper.js";
import { RATE_LIMIT_SECONDS } from "./renewal/protocol.js";
import { onAbort, sharedController, sleep } from "./time.js";
import type { Limits, Target, Transport } from "./transport.js";
import { Watchdog } from "./watchdog.js";

/** The time for the last reports after a shutdown has timed out. */
const LAST_REPORT_SECONDS = 4;

/** Receives the queue and the call of a handler, so that a test can inject a fault. */
export type Intercept = (queue: string, call: () => Promise<unknown>) => Promise<unknown>;

/** Ends a batch's lease without reporting anything. */
export class SimulatedCrash extends Error {}

/** The worker has cancelled a function for a reason other than its timeout. */
export class Interrupted extends Cancelled {
  constructor(readonly isRunning: boolean) {
    super("the worker has stopped");
  }
}

/** Rethrows an error that is no failure of the application's function. */
export function rethrowInterruption(error: unknown, session: Session): void {
  session.signal.throwIfAborted();
  if (error instanceof SimulatedCrash || error instanceof Interrupted) throw error;
}

export class Run {
  /** For work that finishes during a shutdown. */
  readonly foreground: Session;
  /** For work that is cancelled when a shutdown starts. */
  readonly background: Session;
  readonly intake: Intake;
  readonly watchdog: Watchdog;
  readonly traces = new Traces();
  readonly keeper = new Keeper(this);
  readonly #stopping = sharedController();
  readonly #interrupted = sharedController();
  readonly #cancelled = sharedController();
  readonly #tasks = new Set<Promise<unknown>>();
  readonly #errors: unknown[] = [];

  constructor(
    readonly transport: Transport,
    mayExit: boolean,
    readonly intercept?: Intercept,
  ) {
    this.foreground = new Session(this, this.#cancelled.signal);
    this.background = new Session(this, this.#stopping.signal);
    this.intake = new Intake(transport, this.#stopping.signal);
    this.watchdog = new Watchdog(this, mayExit);
  }

  /** Cancels the application's functions. */
  get interruption(): AbortSignal {
    return this.#interrupted.signal;
  }

  get isStopping(): boolean {
    return this.#stopping.signal.aborted;
  }

  stop(): void {
    this.#stopping.abort(new Cancelled("the worker is stopping"));
  }

  /** Starts a graceful shutdown, after which the run ends with this error. */
  fail(error: unknown): void {
    this.#errors.push(error);
    this.stop();
  }

  #interrupt(error?: Error): void {
    if (error) this.#errors.push(error);
    this.stop();
    this.#interrupted.abort(new Cancelled("the worker has stopped"));
    this.watchdog.giveUp();
  }

  /** Ends the run without waiting for its handlers or reports. */
  abort(error?: Error): void {
    this.#interrupt(error);
    this.#cancelled.abort(this.interruption.reason);
  }

  /** If a task fails, the others still finish and report their calls. */
  spawn(work: Promise<unknown>): void {
    const task = work
      .catch((error: unknown) => {
        if (!(error instanceof Cancelled)) this.fail(error);
      })
      .finally(() => this.#tasks.delete(task));
    this.#tasks.add(task);
  }

  /** Waits for `stop` and then for the tasks. Throws the first error. */
  async finish(shutdownTimeout: number): Promise<void> {
    this.watchdog.start();
    await new Promise((resolve) => onAbort(this.#stopping.signal, resolve));
    const text = "the shutdown timed out, and the remaining work was cancelled; raise shutdownTimeoutSeconds";
    const timers = [
      setTimeout(() => this.#interrupt(new CombError(text)), shutdownTimeout * 1000 + 10),
      setTimeout(() => this.abort(), (shutdownTimeout + LAST_REPORT_SECONDS) * 1000),
    ];
    const returning = this.intake.returnPolls();
    while (this.#tasks.size) await Promise.all(this.#tasks);
    timers.forEach(clearTimeout);
    this.keeper.close();
    const wasAborted = this.#cancelled.signal.aborted;
    this.abort();
    // After an abort, a handler may still be running, and the process must be able to exit now.
    if (!wasAborted) await returning;
    this.watchdog.close();
    if (this.#errors.length) throw this.#errors[0];
  }
}

/** Requests and delays that end with `signal`. */
export class Session {
  readonly log: Logger;

  constructor(
    readonly run: Run,
    readonly signal: AbortSignal,
    readonly target: Target = {},
  ) {
    this.log = run.transport.log;
  }

  /** A session for the requests to one shard of a queue. */
  at(queue: string, route: Target["route"], timeout?: number): Session {
    const onToken = this.run.keeper.useToken;
    return new Session(this.run, this.signal, { route, queues: [queue], timeout, onToken });
  }

  until(signal: AbortSignal): Session {
    return new Session(this.run, signal, this.target);
  }

  request<T>(method: string, path: string, body?: unknown, more?: Partial<Limits>): Promise<T> {
    const limits = Object.assign({ retryFor: Infinity, grows: true, signal: this.signal }, this.target, more);
    return this.run.transport.request(method, path, body, limits);
  }

  /** Posts a request for which the caller has a fallback. Returns null if it fails. */
  tryOnce<T>(path: string, body: unknown): Promise<T | null> {
    return this.request<T>("POST", path, body, { retryFor: 0 }).catch(() => null);
  }

  sleep(seconds: number): Promise<void> {
    return sleep(seconds, this.signal);
  }

  /** Applies steps in one commit, and logs the rejections other than `expected`. */
  async steps(steps: Step[], expected: string[] = []): Promise<StepResult[]> {
    const wait = steps.at(-1)?.step === "attempt" ? RATE_LIMIT_SECONDS : 0;
    const { results } = await this.request<{ results: StepResult[] }>("POST", STEPS_PATH, { steps }, { wait });
    this.logRejected(steps, results, expected);
    return results;
  }

  async step(step: Step, expected?: string[]): Promise<StepResult> {
    return (await this.steps([step], expected))[0]!;
  }

  logRejected(steps: Step[], results: StepResult[], expected: string[] = []): void {
    steps.forEach(({ operationId, step }, index) => {
      const result = results[index]!;
      // A heartbeat can arrive after the result of its call.
      if (result.success || step === "heartbeat" || expected.includes(result.code)) return;
      // What a failed step returns need not be an id.
      if (step === "conclude" && result.code === "invalid_result") return;
      this.log.warn(`operation ${operationId}: ${step} was rejected: ${result.error}`);
    });
  }

  logUnrecorded(steps: Step[]): void {
    for (const { operationId, step, resultId } of steps) {
      if (step === "confirm") this.log.error(`operation ${operationId}: result ${show(resultId)} may be unrecorded`);
    }
  }
}
