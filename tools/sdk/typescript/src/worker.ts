/** Registers handlers, and starts and stops them. */

import * as is from "./checks.js";
import { Breaker } from "./breaker.js";
import { Client, type ClientOptions } from "./client.js";
import { Consumer } from "./consumer.js";
import { checkRequirements, wasDeleted } from "./contract.js";
import { Dispatcher } from "./dispatcher.js";
import { Effect } from "./effect.js";
import { ConfigurationError, Rerouted } from "./errors.js";
import { show } from "./log.js";
import { CONSUMER_CHECKS, type ConsumerOptions, EFFECT_CHECKS, type EffectOptions } from "./options.js";
import { Recurring, type ScheduleOptions } from "./recurring.js";
import { Run, type Session } from "./session.js";
import { shardsOf } from "./shards.js";
import { agreeOnStart, oneOf, registerPath } from "./spread.js";
import type { Source, Subscription } from "./subscription.js";
import { Job, now, onAbort } from "./time.js";
import type { Target } from "./transport.js";

const SIGNALS = ["SIGINT", "SIGTERM"];
// A service manager or terminal signals every process, and a launcher such as `npm start` forwards its own copy.
const DUPLICATE_SECONDS = 2;
const BLOCKED_SECONDS = 1;
// With shards, the first pop waits this long for the contracts and schedules of all handlers.
const PREPARE_SECONDS = 2;

export interface WorkerOptions {
  /** The time that running handlers have to finish and report after a stop. Default: 60. */
  shutdownTimeoutSeconds?: number;
}

export interface RunOptions {
  /** Starts a graceful shutdown. */
  signal?: AbortSignal;
  /** Whether SIGINT and SIGTERM do so too. Default: only if there is no `signal`. */
  processSignals?: boolean;
}

/** @internal */
export type Registration = { queue: string; schedule?: Recurring } & (
  { kind: "consumer"; options: ConsumerOptions } | { kind: "effect"; options: EffectOptions }
);

async function reportBlockedLoop(session: Session): Promise<never> {
  for (;;) {
    const due = now() + BLOCKED_SECONDS / 4;
    await session.sleep(due - now());
    if (now() - due < BLOCKED_SECONDS) continue;
    session.log.warn(
      `the event loop was blocked for ${(now() - due).toFixed(1)} s, which delays timeouts and lease renewals; ` +
        "move long computations to a worker thread",
    );
    await session.sleep(60);
  }
}

/** The start of a group on a spread queue. Waits for any of its shards. */
async function commonStart(session: Session, queue: string, group: string, wanted: string): Promise<string> {
  const { transport } = session.run;
  for (; ; await session.sleep(1)) {
    try {
      return await agreeOnStart(transport, queue, group, wanted);
    } catch (error) {
      if (!transport.mayResend(error)) throw error;
      transport.warn(error);
    }
  }
}

/** Runs `startUp` before further requests to a shard that was replaced, and may lack the group or the contract. */
function whenReplaced(startUp: () => Promise<unknown>): Target["prepare"] {
  let prepared: string | undefined;
  let job: Job | undefined;
  return async (id, signal) => {
    const latest = (job = prepared && prepared !== id ? new Job(startUp) : job);
    prepared = id;
    if (await latest?.ended.wait(Infinity, signal)) await latest?.result;
  };
}

/** Prepares a subscription on each shard of the queue, and passes it to `add` without waiting for the others. */
async function join(run: Run, registration: Registration, add: (subscription: Subscription) => void): Promise<void> {
  const { kind, queue, options, schedule } = registration;
  const { group, start: wanted = "all" } = options;
  const { map } = run.transport.deployment;
  const shards = shardsOf(map, queue);
  const start = group && shards.length > 1 && (await commonStart(run.background, queue, group, wanted));
  let breaker: Breaker | undefined;
  const create = (source: Source) =>
    kind === "consumer"
      ? Consumer.prepare(source, options)
      : Effect.prepare(source, options, (breaker ??= new Breaker(run.background, queue, options.pauseAfter ?? 5)));
  const prepare = async (shard: number) => {
    const route = oneOf((map) => shardsOf(map, queue), map, shard);
    const startUp = async (background: Session): Promise<Subscription> => {
      if (start) await background.request("POST", registerPath(queue, group), { start });
      const recoverContract = async () => {
        if (await wasDeleted(background, queue, group!)) return false;
        run.transport.log.warn(
          `the daemon has lost the contract of the group ${show(group)} in ${show(queue)}; repeating the start-up`,
        );
        await startUp(background);
        return true;
      };
      return create({ queue, shard, shards: shards.length, background, recoverContract });
    };
    const repeat = whenReplaced(async () => {
      run.transport.log.warn(`shard ${shard} was replaced; repeating the start-up there`);
      await startUp(run.foreground.at(queue, () => shard));
      if (schedule?.owner(map) === shard) await schedule.declare(run.foreground);
    });
    add(await startUp(run.background.at(queue, route, repeat)));
  };
  await Promise.all(shards.map(prepare)).catch((error: unknown) => {
    if (error instanceof Rerouted) return join(run, registration, add);
    throw error;
  });
}

/** Checks all contracts before the first pop, except those on unavailable shards. @internal */
export async function subscribe(run: Run, registrations: Registration[]): Promise<Dispatcher[]> {
  if (!registrations.length)
    throw new ConfigurationError("the worker has no handlers; register one with worker.effect or worker.consume");
  run.transport.sendsPositions ||= registrations.some(({ kind }) => kind === "effect");
  const deadline = now() + PREPARE_SECONDS;
  const prepare = async (work: () => Promise<void>) => {
    const job = new Job(work);
    run.spawn(job.result);
    while (!(run.transport.deployment.map && now() > deadline))
      if (await job.ended.wait(0.1, run.background.signal)) return job.result;
  };
  const dispatchers = [];
  for (const registration of registrations) {
    const { schedule } = registration;
    if (schedule) {
      await prepare(async () => {
        run.spawn(schedule.watch(run.background, await schedule.takeOver(run.background)));
      });
    }
    const dispatcher = new Dispatcher(run, (add) => join(run, registration, add));
    await prepare(() => dispatcher.join());
    dispatchers.push(dispatcher);
  }
  for (const dispatcher of dispatchers) run.spawn(dispatcher.serve());
  return dispatchers;
}

/** Runs consumers and effects. */
export class Worker {
  readonly client: Client;
  /** @internal */
  readonly registrations: Registration[] = [];
  readonly #shutdownTimeout: number;
  #active: Run | undefined;

  /** `client` is a `Client`, or the URLs or options for a new one. */
  constructor(client?: Client | ClientOptions | string | readonly string[], options: WorkerOptions = {}) {
    is.checkOptions(options, { shutdownTimeoutSeconds: is.seconds(0) });
    this.client = client instanceof Client ? client : new Client(client);
    this.#shutdownTimeout = options.shutdownTimeoutSeconds ?? 60;
  }

  /** Registers a handler that receives each message at least once. */
  consume<T = unknown>(queue: string, options: ConsumerOptions<T>): this {
    is.checkOptions(options, CONSUMER_CHECKS);
    this.#warnOfIgnored("consume", arguments.length, options, CONSUMER_CHECKS);
    return this.#add({ kind: "consumer", queue, options: is.copy(options, CONSUMER_CHECKS) as ConsumerOptions });
  }

  /**
   * Like `consume`, and at its start the worker declares a schedule that pushes a message at each occurrence.
   *
   * The schedule stays in the daemon until it is deleted there. The queue can have no other handler in this worker.
   */
  schedule<T = unknown>(queue: string, options: ScheduleOptions<T>): this {
    const schedule = new Recurring(queue, options as ScheduleOptions, (text) => this.client.transport.warnOnce(text));
    this.#warnOfIgnored("schedule", arguments.length, options, CONSUMER_CHECKS);
    const consumer = is.copy<ConsumerOptions<T>>(options, CONSUMER_CHECKS) as ConsumerOptions;
    return this.#add({ kind: "consumer", queue, options: consumer, schedule });
  }

  /** Registers a handler whose call must not be repeated or skipped unnoticed. */
  effect<T = unknown>(queue: string, options: EffectOptions<T>): this {
    is.checkOptions(options, EFFECT_CHECKS);
    this.#warnOfIgnored("effect", arguments.length, options, EFFECT_CHECKS);
    const effect = is.copy(options, EFFECT_CHECKS) as EffectOptions;
    effect.repeatable ||= effect.handoff;
    checkRequirements(effect);
    return this.#add({ kind: "effect", queue, options: effect });
  }

  #warnOfIgnored(method: string, count: number, options: object, checks: object): void {
    const { transport } = this.client;
    if (count > 2) transport.warnOnce(`the third argument is ignored; use ${method}(queue, { handler, ...options })`);
    const [found, meant] = is.misspeltMethod(options, Object.keys(checks)) ?? [];
    if (found)
      transport.warnOnce(
        `the worker does not use ${options.constructor.name}.${found}; if it should, name it ${meant}`,
      );
  }

  #add(registration: Registration): this {
    const { queue } = registration;
    const { group = "" } = registration.options;
    is.segment(queue);
    if (this.#active) throw new ConfigurationError("the worker is running; register all handlers before starting it");
    const sharing = this.registrations.filter((other) => other.queue === queue);
    if (sharing.length && [registration, ...sharing].some((each) => each.schedule)) {
      throw new ConfigurationError(
        `the handlers of ${show(queue)} would receive each other's messages; give each schedule its own queue`,
      );
    }
    if (sharing.some((other) => (other.options.group ?? "") === group)) {
      throw new ConfigurationError(
        `the group ${show(group)} of ${show(queue)} already has a handler; use another group`,
      );
    }
    this.registrations.push(registration);
    return this;
  }

  /**
   * Runs until it is stopped. Waits out daemon outages, and throws errors that a retry cannot fix.
   *
   * A graceful stop does not abort `call.signal` before `shutdownTimeoutSeconds`. The worker logs a warning if the
   * event loop is blocked for more than a second.
   */
  async run(options: RunOptions = {}): Promise<void> {
    is.checkOptions(options, { signal: is.signal, processSignals: is.flag });
    if (this.#active)
      throw new ConfigurationError("the worker is already running; raise concurrency to process more partitions");
    const run = (this.#active = new Run(this.client.transport));
    const restoreSignals = () => SIGNALS.forEach((name) => process.off(name, onSignal));
    let duplicates: NodeJS.Timeout | undefined;
    const onSignal = () => {
      if (duplicates) return;
      duplicates = setTimeout(restoreSignals, DUPLICATE_SECONDS * 1000);
      run.stop();
      run.transport.log.info(`stopping; to exit immediately, send the signal again after ${DUPLICATE_SECONDS} s`);
    };
    if (options.processSignals ?? !options.signal) SIGNALS.forEach((name) => process.on(name, onSignal));
    const unlisten = onAbort(options.signal, () => run.stop());
    run.spawn(subscribe(run, this.registrations));
    run.spawn(reportBlockedLoop(run.background));
    try {
      await run.finish(this.#shutdownTimeout);
    } finally {
      clearTimeout(duplicates);
      restoreSignals();
      unlisten();
      this.#active = undefined;
    }
  }

  /** Starts a graceful shutdown. The promise from `run` settles when it is complete. */
  stop(): void {
    this.#active?.stop();
  }
}
