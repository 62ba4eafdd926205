/** The relay's reads and writes of the outbox table. */

import { randomUUID } from "node:crypto";
import { CombError, ConfigurationError } from "../errors.js";
import { isObject } from "../checks.js";
import type { Json } from "../json.js";
import { textOf, truncate } from "../log.js";
import { isRoutedById, type KnownMap } from "../shards.js";
import type { Queryable, Statements } from "./sql.js";

/** Without a limit, `pg` waits for many minutes on a server that has disappeared. */
const QUERY_SECONDS = 60;

/** A statement failed for a reason that may pass. */
export class DatabaseFailure extends CombError {}

/** A row was edited by hand, and cannot be sent. */
export class InvalidRow extends CombError {}

export type Key = [id: bigint | number, token: string];

export interface Row {
  id: bigint;
  token: string;
  queue: string;
  /** The partition, unless the row is a timer. */
  key: string;
  txn: string;
  payload: string;
  headers: string | null;
  trace: string | null;
  rejections: number;
  error: string | null;
  /** Seconds since the row was added, by the database's clock. */
  age: number;
  /** The row is a delayed message, or a cancellation if its payload is empty. */
  isTimer: boolean;
  /** A later row cancels this delayed message, so it is deleted without being sent. */
  cancelled?: boolean;
  /** This cancellation has yet to reach another shard, so it is not deleted. */
  stays?: boolean;
}

export const identity = (row: Row) => JSON.stringify([row.queue, row.key, row.txn]);

/** Whether its id selects its shard, so that no other row need wait for it. */
export const isUnordered = (map: KnownMap, { isTimer, queue, key, txn }: Row) =>
  !isTimer && isRoutedById(map, { queue, partition: key, transactionId: txn });

function decode(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    // The parser's message would quote the payload.
    throw new InvalidRow("invalid JSON in the row");
  }
}

function object(value: unknown): Json {
  if (!isObject(value)) throw new InvalidRow("invalid JSON in the row: expected an object");
  return value;
}

const operationOf = (row: Row) => object((decode(row.headers ?? "") as unknown[] | null)?.[0]);

/** The partition of its message. Undefined in a cancellation for all partitions. */
export function partitionOf(row: Row): string | undefined {
  try {
    const partition = row.isTimer ? operationOf(row).partition : row.key;
    return typeof partition === "string" ? partition : row.payload ? "Default" : undefined;
  } catch {
    return "Default"; // it was edited by hand, and will be rejected
  }
}

/** The row as an item of a push, or as a timer operation. Its payload is copied as text, so numbers stay exact. */
export function encode(row: Row): string {
  const { queue, txn } = row;
  const fields: Json = row.isTimer
    ? { ...operationOf(row), queue, txn }
    : { queue, partition: row.key, transactionId: txn, headers: decode(row.headers || "{}") };
  if (fields.op === "withdraw") return JSON.stringify(fields);
  if (typeof fields.delayMs === "number") fields.delayMs = Math.ceil(fields.delayMs - 1000 * Math.max(0, row.age));
  const headers = { ...object(fields.headers ?? {}), ...object(decode(row.trace || "{}")) };
  decode(row.payload);
  const start = JSON.stringify({ ...fields, headers: Object.keys(headers).length ? headers : undefined }).slice(0, -1);
  return `${start},"${row.isTimer ? "data" : "payload"}":${row.payload}}`;
}

export class Table {
  constructor(
    private readonly pool: Queryable,
    readonly sql: Statements,
  ) {}

  /** The random name that the first relay gave to this outbox. */
  async identity(): Promise<string> {
    for (;;) {
      const [found] = await this.#execute<{ name: string }>(this.sql.identity);
      if (found) return found.name;
      await this.#execute(this.sql.setIdentity, randomUUID());
    }
  }

  ready(limit: number, paused: string[]): Promise<Row[]> {
    return this.#rows(this.sql.ready, paused, limit);
  }

  due(paused: string[], marks: string[]): Promise<Row[]> {
    return this.#rows(this.sql.due, paused, marks);
  }

  /** Looks beyond the batch, because an overdue message would be delivered before its cancellation arrives. */
  async markCancelled(rows: Row[]): Promise<void> {
    const delayed = rows.filter((row) => row.isTimer && row.payload);
    if (!delayed.length) return;
    const target = (row: Row, partition: unknown) => JSON.stringify([row.queue, row.txn, partition]);
    const found = await this.#rows(
      this.sql.cancellations,
      delayed.map((row) => row.key),
    );
    const latest = new Map(found.map((row) => [target(row, operationOf(row).partition), row.id]));
    for (const row of delayed) {
      const partitions = [undefined, operationOf(row).partition];
      row.cancelled = partitions.some((each) => (latest.get(target(row, each)) ?? row.id) > row.id);
    }
  }

  async reject(rows: Row[], error: string, seconds: number): Promise<void> {
    const [ids, tokens] = [rows.map((row) => String(row.id)), rows.map((row) => row.token)];
    await this.#execute(this.sql.reject, ids, tokens, truncate(error.replaceAll("\0", ""), 1000), seconds);
  }

  /** Makes the rows with these errors ready again. */
  async release(marks: string[]): Promise<void> {
    await this.#execute(this.sql.release, marks);
  }

  async delete(keys: Key[]): Promise<void> {
    const [ids, tokens] = [keys.map(([id]) => String(id)), keys.map(([, token]) => token)];
    if (keys.length) await this.#execute(this.sql.delete, ids, tokens);
  }

  /** The application may have changed how `pg` parses numbers. */
  async #rows(text: string, ...values: unknown[]): Promise<Row[]> {
    return (await this.#execute<Row>(text, ...values)).map((row) => ({
      ...row,
      id: BigInt(row.id),
      rejections: Number(row.rejections),
      age: Number(row.age),
      isTimer: row.headers?.startsWith("[") ?? false,
    }));
  }

  /** The pool discards a connection whose query fails. */
  async #execute<T>(text: string, ...values: unknown[]): Promise<T[]> {
    const query = { text, values, query_timeout: 1000 * QUERY_SECONDS };
    try {
      return (await this.pool.query(query)).rows as T[];
    } catch (cause) {
      // SQLSTATE class 42 covers missing tables, columns and privileges.
      if (!String((cause as Json).code).startsWith("42"))
        throw new DatabaseFailure(`the outbox's database failed: ${textOf(cause)}`);
      throw new ConfigurationError(
        `cannot use the outbox: ${textOf(cause)}; call outbox.createTable and commit, and give the relay access to it`,
      );
    }
  }
}
