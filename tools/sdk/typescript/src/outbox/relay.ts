/** Starts and stops the publishing, and waits out outages. */

import type { EventEmitter } from "node:events";
import * as is from "../checks.js";
import { Client, type ClientOptions } from "../client.js";
import { ConfigurationError, Rejected } from "../errors.js";
import { textOf } from "../log.js";
import { Job, Latch, now, onAbort } from "../time.js";
import type { RunOptions } from "../worker.js";
import type { TableOptions } from "./application.js";
import { clientsOf, Database, DatabaseFailure, disconnect } from "./database.js";
import { Distributor } from "./distributor.js";
import { isPool, type Queryable, type Statements, statements } from "./sql.js";
import { Table } from "./table.js";

/** A receipt for this many rows fits a key-value entry. */
const MAX_BATCH = 1000;
const MAX_BACKOFF_SECONDS = 2;
const STANDBY_SECONDS = 0.5;
const SHUTDOWN_SECONDS = 2;

export interface RelayOptions extends TableOptions {
  /** A `Client`, or the URLs or options for one that the relay closes when it stops. Default: COMB_URL. */
  client?: Client | ClientOptions | string | readonly string[];
  /** The key-value namespace of the receipt. All relays of an outbox must use the same one. Default: comb-outbox. */
  namespace?: string;
  /** Maximum rows per request. Default: 500. */
  batch?: number;
  /** The time between reads of an empty outbox. Default: 0.1. */
  pollSeconds?: number;
}

type Pool = Queryable & EventEmitter & { end(): Promise<void> };

async function connect(connectionString: string): Promise<Pool> {
  const { default: pg } = await import("pg").catch((cause: unknown) => {
    throw new ConfigurationError("a relay with a URL needs pg; run `npm install pg`", { cause });
  });
  const options = { connectionString, connectionTimeoutMillis: 10_000, fallback_application_name: "comb-outbox" };
  try {
    new pg.Client(options);
  } catch (error) {
    throw new ConfigurationError(`cannot use the database URL: ${textOf(error)}; check it, and escape the password`);
  }
  return new pg.Pool(options);
}

/**
 * Publishes the committed rows of an outbox and deletes them. Any number of relays can share one outbox.
 *
 * It borrows one connection at a time from a pool. It gives up a statement after 60 seconds, and an attempt to connect
 * after 10 seconds, doubling up to 30 while that repeats. A pool's own `connectionTimeoutMillis` takes precedence.
 */
export class Relay {
  readonly client: Client;
  readonly #database: string | Pool;
  readonly #options: RelayOptions;
  readonly #sql: Statements;
  #stopping: Latch | undefined;

  /** `database` is a PostgreSQL URL, or a `Pool` of `pg`. */
  constructor(database: string | Queryable, options: RelayOptions = {}) {
    is.checkOptions(options, {
      client: () => undefined,
      table: is.text,
      namespace: is.rule(
        "up to 64 of a-z, 0-9, '.', '_' and '-'",
        (value) => typeof value === "string" && /^[a-z0-9][a-z0-9._-]{0,63}$/.test(value),
      ),
      batch: is.rule(`a whole number from 1 to ${MAX_BATCH}`, (it) => !is.count(1)(it) && Number(it) <= MAX_BATCH),
      pollSeconds: is.seconds(0.001),
    });
    if (typeof database === "string" ? !/^postgres(ql)?:\/\//.test(database) : !isPool(database))
      throw new ConfigurationError("the relay must be able to reconnect; pass a postgresql:// URL or a Pool of pg");
    this.#database = database as string | Pool;
    this.#options = { ...options };
    this.#sql = statements(options.table);
    this.client = options.client instanceof Client ? options.client : new Client(options.client);
  }

  /** Runs until it is stopped. Waits out outages, and throws errors that a retry cannot fix. */
  async run(options: RunOptions = {}): Promise<void> {
    is.checkOptions(options, { signal: is.signal, processSignals: is.flag });
    const signals = (options.processSignals ?? !options.signal) ? ["SIGINT", "SIGTERM"] : [];
    const stop = () => this.stop();
    const running = this.#with((distributor, stopping) => this.#serve(distributor, stopping));
    const unlisten = onAbort(options.signal, stop);
    signals.forEach((name) => process.on(name, stop));
    await running.finally(() => {
      signals.forEach((name) => process.off(name, stop));
      unlisten();
    });
  }

  /** Ends `run`. */
  stop(): void {
    this.#stopping?.set();
  }

  /** Publishes until no row is ready, for tests and scheduled jobs. Rejected rows remain, and an outage throws. */
  async drain(): Promise<void> {
    await this.#with(async (distributor, stopping) => {
      const retried = new Set<bigint>();
      while (!stopping.isSet && (await distributor.step(retried)));
      for (const { error } of distributor.outages.values()) throw error;
    });
  }

  async #with(work: (distributor: Distributor, stopping: Latch) => Promise<void>): Promise<void> {
    if (this.#stopping) throw new ConfigurationError("the relay is already running; create another Relay");
    const { namespace = "comb-outbox", batch = 500 } = this.#options;
    const { transport } = this.client;
    const [stopping, abandon] = [(this.#stopping = new Latch()), new AbortController()];
    // A pool without a listener ends the process when an idle connection breaks.
    const onError = (error: unknown) => transport.warn(new Error(`the outbox's database failed: ${textOf(error)}`));
    let pool: Pool | undefined;
    try {
      pool = typeof this.#database === "string" ? await connect(this.#database) : this.#database;
      pool.on("error", onError);
      const table = new Table(new Database(pool, abandon.signal), this.#sql, transport.log);
      const distributor = new Distributor(table, transport, namespace, batch, abandon.signal);
      const job = new Job(() => work(distributor, stopping).finally(() => stopping.set()));
      await stopping.wait(Infinity);
      // Abandoning a step is as safe as a crash.
      if (await job.ended.wait(SHUTDOWN_SECONDS)) await job.result;
    } catch (error) {
      if (!(error instanceof Rejected && error.code === "forbidden")) throw error;
      throw new ConfigurationError(
        `the relay cannot keep its receipt: ${error.message}; use a read-write token whose scope includes ` +
          `'${namespace}', or pass a namespace within its scope`,
      );
    } finally {
      abandon.abort();
      if (pool === this.#database) pool.off("error", onError);
      else {
        const clients = [...clientsOf(pool)];
        await new Job(() => pool?.end()).ended.wait(SHUTDOWN_SECONDS);
        clients.forEach(disconnect);
      }
      if (this.client !== this.#options.client) this.client.close();
      this.#stopping = undefined;
    }
  }

  async #serve(distributor: Distributor, stopping: Latch): Promise<void> {
    const { transport } = this.client;
    transport.log.info(`relaying the outbox ${this.#sql.name}`);
    for (let backoff = 0; !stopping.isSet;) {
      const started = now();
      try {
        const isBusy = await distributor.step();
        backoff = 0;
        if (distributor.overtaken) await stopping.wait(STANDBY_SECONDS);
        // A poll reads all blocked rows, which must not keep the database busy.
        const rest = Math.min(3 * (now() - started), MAX_BACKOFF_SECONDS);
        if (!isBusy) await stopping.wait(Math.max(this.#options.pollSeconds ?? 0.1, rest));
      } catch (error) {
        const isFull = error instanceof Rejected && error.code === "kv_quota_exceeded";
        if (!(isFull || error instanceof DatabaseFailure || transport.mayResend(error))) throw error;
        transport.warn(error);
        await stopping.wait((backoff = Math.min(2 * backoff || 0.05, MAX_BACKOFF_SECONDS)));
      }
    }
  }
}
