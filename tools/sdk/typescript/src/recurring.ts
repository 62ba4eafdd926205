/** Declares the recurring schedule of a consumer. */

import * as is from "./checks.js";
import { PUSH_CHECKS } from "./client.js";
import { ConfigurationError, hasCode, Rejected } from "./errors.js";
import { type Json, parse, stringify } from "./json.js";
import { show } from "./log.js";
import { type MessageHeaders } from "./messages.js";
import { CONSUMER_CHECKS, type ConsumerOptions } from "./options.js";
import { type Session } from "./session.js";
import { type KnownMap, ownerOfKey, tag } from "./shards.js";
import { secondsBetween } from "./time.js";

const WATCH_SECONDS = 5;
const LONGEST_INTERVAL_SECONDS = 366 * 24 * 3600;

export interface ScheduleOptions<T = unknown> extends ConsumerOptions<T> {
  /** An expression such as "0 2 * * *". */
  cron?: string;
  /** The IANA time zone of `cron`. Default: UTC. */
  timezone?: string;
  /** An interval in whole seconds, instead of `cron`. */
  everySeconds?: number;
  /** Identifies the schedule within the queue. Default: the queue's name, with dashes for slashes. */
  name?: string;
  /** The payload of each message. Default: `{}`. */
  data?: unknown;
  headers?: MessageHeaders;
  partition?: string;
  /** How many of the occurrences that the daemon missed while it was down are pushed. Default: "one". */
  catchUp?: "one" | "all" | "none";
  /** Skip an occurrence while the previous one is unfinished. */
  skipIfUnfinished?: boolean;
}

const CHECKS: Record<keyof ScheduleOptions, is.Check> = {
  ...CONSUMER_CHECKS,
  cron: is.name,
  timezone: is.name,
  everySeconds: is.rule("a whole number of at least 1", (value) => Number.isSafeInteger(value) && Number(value) >= 1),
  name: is.name,
  data: (value) => PUSH_CHECKS.data(value ?? null),
  headers: PUSH_CHECKS.headers,
  partition: is.name,
  catchUp: is.rule("'one', 'all' or 'none'", (value) => value === "one" || value === "all" || value === "none"),
  skipIfUnfinished: is.flag,
};

type Declared = Json & { paused: boolean; createdAt: string; nextRuns: string[]; warnings?: string[] };

export class Recurring {
  readonly #name: string;
  readonly #path: string;
  readonly #label: string;
  readonly #fields: Json;
  /** The creation time of the queue in which this worker has declared it. */
  #created: string | undefined;
  /** The id of the shard on which it has declared it. */
  #shard: string | undefined;

  constructor(
    private readonly queue: string,
    options: ScheduleOptions,
  ) {
    is.checkOptions(options, CHECKS);
    const path = `/api/v1/schedules/${is.segment(queue)}`;
    const { name = queue.replaceAll("/", "-") } = options;
    const { cron, timezone, everySeconds, data = {}, partition, catchUp, skipIfUnfinished } = options;
    if ((cron === undefined) === (everySeconds === undefined))
      throw new ConfigurationError("a schedule needs either cron or everySeconds; pass exactly one");
    if (timezone && !cron)
      throw new ConfigurationError("timezone has no effect on everySeconds; remove it, or use cron");
    this.#name = name;
    this.#path = `${path}/${is.segment(name)}`;
    this.#label = `the schedule ${show(name)} of ${show(queue)}`;
    const message = { payload: data, headers: options.headers, partition };
    this.#fields = parse(stringify({ cron, timezone, everySeconds, ...message, catchUp, skipIfUnfinished })) as Json;
  }

  readonly #owner = (map: KnownMap) => ownerOfKey(map, this.queue, tag(this.#name) ?? "Default");

  #atOwner(session: Session): Session {
    return session.at(this.queue, this.#owner);
  }

  #ownerId({ run }: Session): string | undefined {
    const { map } = run.transport.deployment;
    return map?.shards[this.#owner(map)]?.id;
  }

  async #put(session: Session, parameters = ""): Promise<Declared> {
    try {
      const declared = await this.#atOwner(session).request<Declared>("PUT", this.#path + parameters, this.#fields);
      for (const warning of declared.warnings ?? []) session.run.transport.warnOnce(`${this.#label}: ${warning}`);
      return declared;
    } catch (error) {
      if (!(error instanceof Rejected)) throw error;
      throw new ConfigurationError(`cannot declare ${this.#label}: ${error.message}`);
    }
  }

  /** A test only validates the schedule, so that its outcome does not depend on the time of day. */
  async validate(session: Session): Promise<void> {
    await this.#put(session, "?dryRun=true");
  }

  /** Runs until the worker stops. `seen` is the schedule as the daemon has last shown it. */
  async watch(session: Session, seen: Declared | undefined): Promise<never> {
    for (;;) {
      await session.sleep(WATCH_SECONDS);
      try {
        seen = await this.#atOwner(session).request<Declared>("GET", this.#path);
      } catch (error) {
        if (!(error instanceof Rejected)) throw error;
        if (!seen || !hasCode(error, "schedule_not_found")) continue;
        const isReplaced = this.#shard && this.#shard !== this.#ownerId(session);
        seen = await (isReplaced ? this.declare(session) : this.#replace(session, seen));
      }
    }
  }

  async #queueCreation(session: Session): Promise<string | undefined> {
    try {
      const path = `/api/v1/resources/queues/${is.segment(this.queue)}`;
      return (await this.#atOwner(session).request<{ createdAt: string }>("GET", path)).createdAt;
    } catch (error) {
      if (error instanceof Rejected) return undefined;
      throw error;
    }
  }

  /**
   * Declares a schedule again that went with its queue. One that was deleted alone stays deleted.
   *
   * It is declared as paused, because an operator may have paused or deleted it since the worker last read it.
   */
  async #replace(session: Session, lost: Declared): Promise<Declared | undefined> {
    const created = await this.#queueCreation(session);
    // Another worker may have declared the lost schedule in a newer queue.
    const isNewQueue = !created || (created !== this.#created && secondsBetween(lost.createdAt, created) > 0);
    if (!isNewQueue) {
      session.log.warn(`${this.#label} was deleted, and does not run until a worker starts and declares it`);
      return undefined;
    }
    try {
      // A new schedule runs until it is paused, so it gets its real times only afterwards.
      const dormant = { ...this.#fields, cron: undefined, timezone: undefined, everySeconds: LONGEST_INTERVAL_SECONDS };
      await this.#atOwner(session).request("PUT", this.#path, dormant);
      await this.#atOwner(session).request("POST", `${this.#path}/pause`);
      const declared = await this.declare(session);
      session.log.error(
        `${this.#label} was deleted with its queue, and has been declared again as paused, in case it was meant to ` +
          `stop; it does not run until you use \`combctl schedules resume ${show(this.queue)} ${show(this.#name)}\``,
      );
      return declared;
    } catch (error) {
      if (!(error instanceof ConfigurationError || error instanceof Rejected)) throw error;
      session.run.transport.warnOnce(`${error.message}; it was deleted with its queue, and the worker keeps trying`);
      return lost;
    }
  }

  async declare(session: Session): Promise<Declared> {
    const declared = await this.#put(session);
    const { paused, nextRuns } = declared;
    this.#shard = this.#ownerId(session);
    this.#created = await this.#queueCreation(session);
    if (paused) session.log.warn(`${this.#label} is paused; \`combctl schedules resume\` resumes it`);
    else session.log.info(`${this.#label} runs next at ${nextRuns.join(", ")}`);
    return declared;
  }
}
