/** The tasks of one run of a worker, and their requests. */

import { Cancelled, CombError } from "./errors.js";
import { Intake } from "./intake.js";
import { type Logger, show } from "./log.js";
import type { Step, StepResult } from "./messages.js";
import { Latch, onAbort, sharedController, sleep } from "./time.js";
import type { Target, Transport } from "./transport.js";

export const STEPS_PATH = "/api/v1/operations/batch";

/** Receives the queue and the call of a handler, so that a test can inject a fault. */
export type Intercept = (queue: string, call: () => Promise<unknown>) => Promise<unknown>;

/** Ends a batch's lease without reporting anything. */
export class SimulatedCrash extends Error {}

/** Rethrows an error that is no failure of the application's function. */
export function rethrowInterruption(error: unknown, session: Session): void {
  session.signal.throwIfAborted();
  if (error instanceof SimulatedCrash) throw error;
}

export class Run {
  /** For work that finishes during a shutdown. */
  readonly foreground: Session;
  /** For work that is cancelled when a shutdown starts. */
  readonly background: Session;
  readonly intake: Intake;
  readonly #stopping = sharedController();
  readonly #cancelled = sharedController();
  readonly #tasks = new Set<Promise<unknown>>();
  readonly #errors: unknown[] = [];

  constructor(
    readonly transport: Transport,
    readonly intercept?: Intercept,
  ) {
    this.foreground = new Session(this, this.#cancelled.signal);
    this.background = new Session(this, this.#stopping.signal);
    this.intake = new Intake(transport, this.#stopping.signal);
  }

  get isStopping(): boolean {
    return this.#stopping.signal.aborted;
  }

  stop(): void {
    this.#stopping.abort(new Cancelled("the worker is stopping"));
  }

  /** Ends the run without waiting for its handlers. */
  abort(error?: Error): void {
    if (error) this.#errors.push(error);
    this.stop();
    this.#cancelled.abort(new Cancelled("the worker has stopped"));
  }

  /** If a task fails, the others still finish and report their calls. */
  spawn(work: Promise<unknown>): void {
    const task = work
      .catch((error: unknown) => {
        if (error instanceof Cancelled) return;
        this.#errors.push(error);
        this.stop();
      })
      .finally(() => this.#tasks.delete(task));
    this.#tasks.add(task);
  }

  /** Waits for `stop` and then for the tasks. Throws the first error. */
  async finish(shutdownTimeout: number): Promise<void> {
    await new Promise((resolve) => onAbort(this.#stopping.signal, resolve));
    const text = "the shutdown timed out before all work was reported; it is recovered when its leases end";
    const timer = setTimeout(() => this.abort(new CombError(text)), shutdownTimeout * 1000 + 10);
    const returning = this.intake.returnPolls();
    while (this.#tasks.size) await Promise.all(this.#tasks);
    clearTimeout(timer);
    const wasAborted = this.#cancelled.signal.aborted;
    this.abort();
    // After an abort, a handler may still be running, and the process must be able to exit now.
    if (!wasAborted) await returning;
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
  at(queue: string, route: Target["route"], prepare?: Target["prepare"]): Session {
    return new Session(this.run, this.signal, { route, queues: [queue], prepare });
  }

  until(signal: AbortSignal): Session {
    return new Session(this.run, signal, this.target);
  }

  request<T>(method: string, path: string, body?: unknown): Promise<T> {
    return this.run.transport.request(method, path, body, { ...this.target, retryFor: Infinity, signal: this.signal });
  }

  /** Posts a request for which the caller has a fallback. Returns null if it fails. */
  tryOnce<T>(path: string, body: unknown): Promise<T | null> {
    const limits = { ...this.target, retryFor: 0, signal: this.signal };
    return this.run.transport.request<T>("POST", path, body, limits).catch(() => null);
  }

  sleep(seconds: number): Promise<void> {
    return sleep(seconds, this.signal);
  }

  /** Runs `work` with a session that throws `Cancelled` after this time. */
  async within<T>(seconds: number, work: (session: Session) => Promise<T>): Promise<T> {
    const limit = new AbortController();
    const done = new Latch();
    const cancel = () => limit.abort(new Cancelled("the daemon does not respond"));
    done.wait(seconds, this.signal).then(cancel, cancel);
    return work(this.until(limit.signal)).finally(() => done.set());
  }

  /** Applies steps in one commit, and logs the rejections other than `expected`. */
  async steps(steps: Step[], expected: string[] = []): Promise<StepResult[]> {
    const { results } = await this.request<{ results: StepResult[] }>("POST", STEPS_PATH, { steps });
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
      this.log.warn(`operation ${operationId}: ${step} was rejected: ${result.error}`);
    });
  }

  logUnrecorded(steps: Step[]): void {
    for (const { operationId, step, resultId } of steps) {
      if (step === "confirm") this.log.error(`operation ${operationId}: result ${show(resultId)} may be unrecorded`);
    }
  }
}
