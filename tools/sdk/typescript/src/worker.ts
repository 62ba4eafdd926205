/** Registers handlers, and starts and stops them. */

import * as is from "./checks.js";
import { Breaker } from "./breaker.js";
import { Client, type ClientOptions } from "./client.js";
import { BatchConsumer, MessageConsumer } from "./consumer.js";
import { Dispatcher } from "./dispatcher.js";
import { Effect } from "./effect.js";
import { ConfigurationError, Rerouted } from "./errors.js";
import { show } from "./log.js";
import { DEFAULT_GROUP } from "./messages.js";
import {
  type BatchConsumerOptions,
  CONSUMER_CHECKS,
  type ConsumerOptions,
  EFFECT_CHECKS,
  type EffectOptions,
} from "./options.js";
import { Recurring, type ScheduleOptions } from "./recurring.js";
import { Registrar, type Registration } from "./registration.js";
import { Run } from "./session.js";
import { shardsOf } from "./shards.js";
import { oneOf } from "./spread.js";
import type { Source, Subscription } from "./subscription.js";
import { Job, now, onAbort } from "./time.js";

const SIGNALS = ["SIGINT", "SIGTERM"];
// A service manager or terminal signals every process, and a launcher such as `npm start` forwards its own copy.
const DUPLICATE_SECONDS = 2;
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

/** Prepares a subscription on each shard of the queue, and passes it to `add` without waiting for the others. */
async function join(run: Run, registrar: Registrar, add: (subscription: Subscription) => void): Promise<void> {
  const { kind, queue, options } = registrar.own;
  const { map } = run.transport.deployment;
  const shards = shardsOf(map, queue);
  if (shards.length > 1) await registrar.agree(run.background);
  let breaker: Breaker | undefined;
  const prepare = async (shard: number) => {
    const route = oneOf((map) => shardsOf(map, queue), map, shard);
    const background = run.background.at(queue, route);
    const registered = await registrar.register(background);
    const source: Source = { queue, shard, shards: shards.length, background, registrar, registered };
    await run.keeper.ready.wait(Infinity, background.signal);
    if (kind === "consumer") return add(new MessageConsumer(source, options));
    if (kind === "batch") return add(new BatchConsumer(source, options));
    add(new Effect(source, options, (breaker ??= new Breaker(run.background, queue, options.pauseAfter ?? 5))));
  };
  await Promise.all(shards.map(prepare)).catch((error: unknown) => {
    if (error instanceof Rerouted) return join(run, registrar, add);
    throw error;
  });
}

/** Checks all contracts before the first pop, except those on unavailable shards. @internal */
export async function subscribe(run: Run, registrations: Registration[]): Promise<Dispatcher[]> {
  if (!registrations.length)
    throw new ConfigurationError("the worker has no handlers; register one with worker.effect or worker.consume");
  run.transport.sendsPositions ||= registrations.some(({ kind }) => kind === "effect");
  run.keeper.start();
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
        run.spawn(schedule.watch(run.background, await schedule.declare(run.background)));
      });
    }
    const registrar = new Registrar(registration, registrations);
    const dispatcher = new Dispatcher(run, (add) => join(run, registrar, add));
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
    is.checkCount(arguments.length, 2, "consume(queue, { handler, ...options })");
    return this.#add({ kind: "consumer", queue, options: is.copy(options, CONSUMER_CHECKS) as ConsumerOptions });
  }

  /** Like `consume`, but the handler receives a list of consecutive messages of one partition. */
  consumeBatch<T = unknown>(queue: string, options: BatchConsumerOptions<T>): this {
    is.checkOptions(options, CONSUMER_CHECKS);
    is.checkCount(arguments.length, 2, "consumeBatch(queue, { handler, ...options })");
    return this.#add({ kind: "batch", queue, options: is.copy(options, CONSUMER_CHECKS) as BatchConsumerOptions });
  }

  /**
   * Like `consume`, and at its start the worker declares a schedule that pushes a message at each occurrence.
   *
   * The schedule stays in the daemon until it is deleted there. The queue can have no other handler in this worker.
   */
  schedule<T = unknown>(queue: string, options: ScheduleOptions<T>): this {
    const schedule = new Recurring(queue, options as ScheduleOptions);
    is.checkCount(arguments.length, 2, "schedule(queue, { handler, ...options })");
    const consumer = is.copy<ConsumerOptions<T>>(options, CONSUMER_CHECKS) as ConsumerOptions;
    return this.#add({ kind: "consumer", queue, options: consumer, schedule });
  }

  /** Registers a handler whose call must not be repeated or skipped unnoticed. */
  effect<T = unknown>(queue: string, options: EffectOptions<T>): this {
    is.checkOptions(options, EFFECT_CHECKS);
    is.checkCount(arguments.length, 2, "effect(queue, { handler, ...options })");
    const effect = is.copy(options, EFFECT_CHECKS) as EffectOptions;
    effect.repeatable ||= effect.handoff;
    if (effect.handoff && (effect.confirmed || effect.failed))
      throw new ConfigurationError("an effect with handoff cannot have a failed step, and no confirmed step would run");
    return this.#add({ kind: "effect", queue, options: effect });
  }

  #add(registration: Registration): this {
    const { queue } = registration;
    const { group = "", start } = registration.options;
    for (const name of [queue, group || DEFAULT_GROUP]) is.segment(name);
    if (start === "new" && ["", DEFAULT_GROUP].includes(group))
      throw new ConfigurationError("the default group always starts at the first message; name a group to use start");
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
   * A graceful stop does not abort `call.signal` before `shutdownTimeoutSeconds`. If a function is still running 10
   * seconds after its timeout, this throws. With `processSignals`, the process then ends within 5 seconds.
   */
  async run(options: RunOptions = {}): Promise<void> {
    is.checkOptions(options, { signal: is.signal, processSignals: is.flag });
    if (this.#active)
      throw new ConfigurationError("the worker is already running; raise concurrency to process more partitions");
    const handlesSignals = options.processSignals ?? !options.signal;
    const run = (this.#active = new Run(this.client.transport, handlesSignals));
    const restoreSignals = () => SIGNALS.forEach((name) => process.off(name, onSignal));
    let duplicates: NodeJS.Timeout | undefined;
    const onSignal = () => {
      if (duplicates) return;
      duplicates = setTimeout(restoreSignals, DUPLICATE_SECONDS * 1000);
      run.stop();
      run.transport.log.info(`stopping; to exit immediately, send the signal again after ${DUPLICATE_SECONDS} s`);
    };
    if (handlesSignals) SIGNALS.forEach((name) => process.on(name, onSignal));
    const unlisten = onAbort(options.signal, () => run.stop());
    run.spawn(subscribe(run, this.registrations));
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
