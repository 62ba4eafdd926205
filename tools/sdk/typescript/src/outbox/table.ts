/** The relay's reads and writes of the outbox table. */

import { randomUUID } from "node:crypto";
import { CombError, ConfigurationError } from "../errors.js";
import { isObject } from "../checks.js";
import type { Json } from "../json.js";
import { type Logger, truncate } from "../log.js";
import { isRoutedById, type KnownMap } from "../shards.js";
import { now } from "../time.js";
import type { Database } from "./database.js";
import type { Statements } from "./sql.js";

const POLICY_CHECK_SECONDS = 10;
const INSUFFICIENT_PRIVILEGE = "42501";

/** Another relay or an operator has deleted rows of the batch. */
export class RowsGone extends Error {}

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

function noEffect(statement: string, table: string): ConfigurationError {
  return new ConfigurationError(
    `the relay's ${statement} has no effect on ${table}; give its role a row-level security policy for ${statement}, ` +
      "or remove the trigger or rule that prevents it",
  );
}

/** The first two parameters of a statement that chooses these rows. */
const chosen = (rows: Row[]) => [rows.map((row) => String(row.id)), rows.map((row) => row.token)];

export class Table {
  /** The ids and tokens of the latest flush. */
  #durable = new Map<bigint, string>();
  #hazards = new Set<string>();
  #checkAt = -Infinity;

  constructor(
    private readonly database: Database,
    readonly sql: Statements,
    private readonly log: Logger,
  ) {}

  /** The random name that the first relay gave to this outbox. */
  async identity(): Promise<string> {
    const { database, sql } = this;
    const read = async () => (await database.execute<{ name: string }>(sql.identity))[0]?.name;
    const name = (await read()) ?? (await database.execute(sql.setIdentity, randomUUID()).then(read));
    if (name === undefined) throw noEffect("INSERT and SELECT", `${sql.name}_identity`);
    await this.#checkPolicies();
    return name;
  }

  /** Warns when row-level security begins to apply or durability ends. A migration can do that at any time. */
  async #checkPolicies(): Promise<void> {
    if (now() < this.#checkAt) return;
    const { database, sql } = this;
    const hides = (await database.execute(sql.hidesRows)).map(
      () =>
        `row-level security applies to ${sql.name}, so the relay neither publishes nor reports the rows that it ` +
        "hides; the relay's role needs a policy for all rows and commands",
    );
    const loses = (await database.execute<{ hazard: string }>(sql.hazards)).map(
      ({ hazard }) =>
        `${sql.name} ${hazard}, so a crash can lose committed messages, or undo the transactions of published ones; ` +
        "use a logged table and fsync=on",
    );
    const hazards = new Set([...hides, ...loses]);
    for (const text of hazards) if (!this.#hazards.has(text)) this.log.warn(text);
    [this.#hazards, this.#checkAt] = [hazards, now() + POLICY_CHECK_SECONDS];
  }

  /** Returns only rows that a crash of the database cannot roll back. */
  async ready(limit: number, paused: string[]): Promise<Row[]> {
    await this.#checkPolicies();
    for (;;) {
      const rows = await this.#rows(this.sql.ready, paused, limit);
      if (rows.every((row) => this.#durable.get(row.id) === row.token) || (await this.#flush(rows))) return rows;
    }
  }

  /** Makes every commit durable that is visible now. Returns false if one of the rows is gone. */
  async #flush(rows: Row[]): Promise<boolean> {
    const countsAll = async (text: string, third: string) => {
      const [found] = await this.database.execute<{ count: unknown }>(text, ...chosen(rows), third);
      return Number(found?.count) === rows.length;
    };
    const isLocked = await countsAll(this.sql.flushByLock, String(rows[0]!.id)).catch((error: Error) => {
      if ((error.cause as Json | undefined)?.code !== INSUFFICIENT_PRIVILEGE) throw error;
    });
    const isComplete = isLocked || (await countsAll(this.sql.flushByMessage, String(rows.length)));
    this.#durable = new Map(isComplete ? rows.map((row) => [row.id, row.token]) : []);
    return isComplete;
  }

  async queues(): Promise<string[]> {
    return (await this.database.execute<{ queue: string }>(this.sql.queues)).map(({ queue }) => queue);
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
    // A message must not be dropped for a cancellation that a crash rolls back.
    if (found.length && !(await this.#flush(rows))) throw new RowsGone();
    const latest = new Map(found.map((row) => [target(row, operationOf(row).partition), row.id]));
    for (const row of delayed) {
      const partitions = [undefined, operationOf(row).partition];
      row.cancelled = partitions.some((each) => (latest.get(target(row, each)) ?? row.id) > row.id);
    }
  }

  async reject(rows: Row[], error: string, seconds: number): Promise<void> {
    await this.database.execute(this.sql.reject, ...chosen(rows), truncate(error.replaceAll("\0", ""), 1000), seconds);
    const before = new Map(rows.map((row) => [row.id, row.rejections]));
    const after = await this.#rows(this.sql.remaining, ...chosen(rows));
    if (after.some((row) => row.rejections === before.get(row.id))) throw noEffect("UPDATE", this.sql.name);
  }

  /** Makes the rows with these errors ready again. */
  async release(marks: string[]): Promise<void> {
    await this.database.execute(this.sql.release, marks);
  }

  /** Throws if a row remains, because it would be published again after the next receipt. */
  async delete(keys: Key[]): Promise<void> {
    if (!keys.length) return;
    const [ids, tokens] = [keys.map(([id]) => String(id)), keys.map(([, token]) => token)];
    await this.database.execute(this.sql.delete, ids, tokens);
    if ((await this.database.execute(this.sql.remaining, ids, tokens)).length) throw noEffect("DELETE", this.sql.name);
  }

  /** The application may have changed how `pg` parses numbers. */
  async #rows(text: string, ...values: unknown[]): Promise<Row[]> {
    return (await this.database.execute<Row>(text, ...values)).map((row) => ({
      ...row,
      id: BigInt(row.id),
      rejections: Number(row.rejections),
      age: Number(row.age),
      isTimer: row.headers?.startsWith("[") ?? false,
    }));
  }
}
