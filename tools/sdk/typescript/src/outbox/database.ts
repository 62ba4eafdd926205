/** Runs the relay's statements on a pool of `pg`, with deadlines that do not depend on the pool's settings. */

import { CombError, ConfigurationError } from "../errors.js";
import type { Json } from "../json.js";
import { textOf } from "../log.js";
import { Job, now } from "../time.js";
import type { Queryable } from "./sql.js";

const CONNECT_SECONDS = 10;
const MAX_CONNECT_SECONDS = 30;
/** Without a limit, `pg` waits for many minutes on a server that has disappeared. */
const QUERY_SECONDS = 60;

/** A statement failed for a reason that may pass. */
export class DatabaseFailure extends CombError {}

type Pooled = { connection?: { stream?: { destroy(): void } } };

/** `pg` has no public way to interrupt a client that gets no answer. Without this field, its timeouts still apply. */
export function clientsOf(pool: object | undefined): readonly Pooled[] {
  return (pool as { _clients?: Pooled[] } | undefined)?._clients ?? [];
}

export function disconnect(client: Pooled): void {
  client.connection?.stream?.destroy();
}

export class Database {
  #connectSeconds = CONNECT_SECONDS;

  constructor(
    private readonly pool: Queryable & { options?: { connectionTimeoutMillis?: number } },
    private readonly signal: AbortSignal,
  ) {}

  /** The pool discards a connection whose query fails. An abandoned statement is as safe as one of another relay. */
  async execute<T>(text: string, ...values: unknown[]): Promise<T[]> {
    const [started, seconds] = [now(), this.#connectSeconds + QUERY_SECONDS];
    const existing = clientsOf(this.pool).length;
    const job = new Job(() => this.#start({ text, values, query_timeout: 1000 * QUERY_SECONDS }));
    const opened = clientsOf(this.pool).slice(existing);
    const hasEnded = await job.ended.wait(seconds, this.signal).finally(() => {
      // A connection that was opened for an abandoned statement would delay `pool.end()` and the process's exit.
      if (!job.ended.isSet) opened.forEach(disconnect);
    });
    // The limit grows, so that it cannot lock the relay out of a pool that is only slow.
    const isSlow = now() - started > CONNECT_SECONDS / 2;
    this.#connectSeconds = isSlow ? Math.min(2 * this.#connectSeconds, MAX_CONNECT_SECONDS) : CONNECT_SECONDS;
    if (!hasEnded) throw new DatabaseFailure(`the outbox's database has not responded within ${seconds} s`);
    try {
      return (await job.result).rows as T[];
    } catch (cause) {
      // SQLSTATE class 42 covers missing tables, columns and privileges.
      if (!String((cause as Json).code).startsWith("42"))
        throw new DatabaseFailure(`the outbox's database failed: ${textOf(cause)}`);
      throw new ConfigurationError(
        `cannot use the outbox: ${textOf(cause)}; call outbox.createTable and commit, and give the relay access to it`,
        { cause },
      );
    }
  }

  /**
   * Only the pool can close a connection that gets no answer, which would otherwise occupy it for good. It reads its
   * timeout before `query` returns, so the application's own calls never see this one.
   */
  #start(query: Parameters<Queryable["query"]>[0] & { query_timeout: number }) {
    const { options } = this.pool;
    if (!options || options.connectionTimeoutMillis) return this.pool.query(query);
    const own = options.connectionTimeoutMillis;
    options.connectionTimeoutMillis = 1000 * this.#connectSeconds;
    try {
      return this.pool.query(query);
    } finally {
      options.connectionTimeoutMillis = own;
    }
  }
}
