/** Functions that run on the application's own client, in its transaction. */

import { createHash, randomBytes } from "node:crypto";
import * as is from "../checks.js";
import { withDoubt } from "../doubt.js";
import { ConfigurationError } from "../errors.js";
import { uuid7 } from "../ids.js";
import { type Json, stringify } from "../json.js";
import type { MessageHeaders } from "../messages.js";
import { creating } from "../tracing.js";
import { isPool, KEY_PREFIX, type Queryable, statements } from "./sql.js";

export interface TableOptions {
  /** NAME or SCHEMA.NAME. Default: comb_outbox. */
  table?: string;
}

export interface CancelOptions extends TableOptions {
  /** Default: every partition. */
  partition?: string;
}

export interface AddOptions extends TableOptions {
  partition?: string;
  transactionId?: string;
  headers?: MessageHeaders;
  /** Delivers the message this long after the call. */
  delaySeconds?: number;
  /** Delivers the message at this time. */
  at?: Date;
}

export interface Status {
  /** All rows that wait to be published. */
  pending: number;
  /** Rows that the daemon has rejected, or that reuse a transaction id with different data. */
  rejected: number;
  /** The age of the oldest row, or 0. */
  oldestSeconds: number;
}

// The highest values that a daemon can be configured to accept. Anything larger would block its partition.
const MAX_NAME_BYTES = 411;
const MAX_DELAY_SECONDS = 3650 * 24 * 3600;
const MAX_DELAYED_BYTES = 1 << 20;
const MAX_DELAYED_ID_BYTES = 16 << 10;

const isText = (value: unknown): value is string => typeof value === "string" && !/\p{Cs}/u.test(value);
const fits = (text: string, bytes: number) => text !== "" && Buffer.byteLength(text) <= bytes;
const name = is.rule(
  "valid Unicode of 1 to 65535 bytes, without NUL",
  (value) => isText(value) && fits(value, 65535) && !value.includes("\0"),
);
const ADD = {
  table: is.text,
  partition: name,
  transactionId: name,
  headers: is.rule(
    "a plain object of at most 64 strings, with names of 1 to 256 bytes, and 8192 bytes of JSON in all",
    (value) =>
      is.isObject(value) &&
      Object.entries(value).every(
        ([key, each], index) => index < 64 && fits(key, 256) && isText(key) && isText(each),
      ) &&
      fits(JSON.stringify(value), 8192),
  ),
  delaySeconds: is.rule(
    "a number of seconds, of at most 10 years",
    (value) => typeof value === "number" && value <= MAX_DELAY_SECONDS,
  ),
  at: (value: unknown) =>
    is.time(value) ?? (Number(value) - Date.now() > 1000 * MAX_DELAY_SECONDS ? "at most 10 years from now" : undefined),
};

function checkNames(queue: string, transactionId: string, partition = "Default"): void {
  is.checkOptions({ queue, transactionId }, { queue: is.required(name), transactionId: is.required(name) });
  if (!fits(queue + partition, MAX_NAME_BYTES))
    throw new ConfigurationError(`queue and partition together exceed ${MAX_NAME_BYTES} bytes; use shorter names`);
}

async function run<T>(client: Queryable, text: string, values?: unknown[]): Promise<T[]> {
  if (typeof (client as Partial<Queryable> | null)?.query !== "function")
    throw new ConfigurationError("the first argument is not a client of pg; pass one from pool.connect()");
  return (await client.query({ text, values })).rows as T[];
}

interface Columns {
  queue: string;
  key: string;
  transactionId: string;
  payload: string;
  headers?: string;
  trace?: string;
}

/**
 * A delayed message or a cancellation has an array with its timer operation in `headers`.
 * Its `partition_key` comes from its id, so that a rejected one blocks only later operations on that id.
 */
function timerColumns(transactionId: string, operation: Json): Pick<Columns, "key" | "headers"> {
  if (!fits(transactionId, MAX_DELAYED_ID_BYTES))
    throw new ConfigurationError(
      `the id of a delayed message exceeds ${MAX_DELAYED_ID_BYTES} bytes; use a shorter one`,
    );
  const hash = createHash("sha256").update(transactionId).digest("hex");
  return { key: KEY_PREFIX + hash.slice(0, 32), headers: JSON.stringify([operation]) };
}

async function insert(client: Queryable, table: string | undefined, row: Columns): Promise<void> {
  const sql = statements(table);
  const remedy = "so the message would not commit with your changes; pass the client on which you sent BEGIN";
  if (isPool(client)) throw new ConfigurationError(`a Pool has no transaction, ${remedy}`);
  const token = randomBytes(8).toString("hex");
  const values = [token, row.queue, row.key, row.transactionId, row.payload, row.headers, row.trace];
  // The server decides, because a ROLLBACK can be queued on the client at any time.
  await run(client, sql.enter);
  if (!(await run(client, sql.insert, values)).length)
    throw new ConfigurationError(`the client is not in a transaction, ${remedy}, and await the call before COMMIT`);
}

/** Adds a message to the client's transaction, and returns its transaction id. A `Relay` publishes it. */
export async function add(client: Queryable, queue: string, data: unknown, options: AddOptions = {}): Promise<string> {
  is.checkOptions(options, ADD);
  is.checkCount(arguments.length, 4, "add(client, queue, data, options)");
  const { table, partition = "Default", transactionId = uuid7(), delaySeconds, at } = options;
  const headers = withDoubt(options.headers);
  checkNames(queue, transactionId, partition);
  if (["undefined", "function", "symbol"].includes(typeof data))
    throw new ConfigurationError("data must be a JSON value, such as null");
  // Python's relay sends ASCII, and the size of a message must not depend on the relay.
  const escape = (unit: string) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  const payload = stringify(data).replace(/[^\t -~]/g, escape);
  let row: Columns = { queue, key: partition, transactionId, payload, headers: JSON.stringify(headers) };
  if (at || delaySeconds !== undefined) {
    if (at && delaySeconds !== undefined)
      throw new ConfigurationError("both delaySeconds and at are set; pass only one");
    if (!fits(payload, MAX_DELAYED_BYTES))
      throw new ConfigurationError(
        "the data of a delayed message exceeds 1 MiB; store it elsewhere and pass a reference",
      );
    const timing = at ? { at: new Date(Math.max(0, +at)) } : { delayMs: Math.max(0, delaySeconds!) * 1000 };
    row = { ...row, ...timerColumns(transactionId, { op: "push", partition, headers, ...timing }) };
  }
  await creating({ queue, data, partition, transactionId, headers }, (context) =>
    insert(client, table, { ...row, trace: JSON.stringify(context) }),
  );
  return transactionId;
}

/**
 * Cancels a delayed message when the client's transaction commits. The message can be in the outbox or in the daemon.
 * Nothing happens if it has been delivered, or never existed.
 */
export async function cancel(
  client: Queryable,
  queue: string,
  transactionId: string,
  options: CancelOptions = {},
): Promise<void> {
  is.checkOptions(options, { table: is.text, partition: name });
  const { table, partition } = options;
  checkNames(queue, transactionId, partition);
  const columns = timerColumns(transactionId, { op: "withdraw", partition });
  await insert(client, table, { queue, transactionId, payload: "", ...columns });
}

function statementsFor(options: TableOptions) {
  is.checkOptions(options, { table: is.text });
  return statements(options.table);
}

/** The statements that create the outbox, for a migration tool. */
export function schema(options: TableOptions = {}): string[] {
  return statementsFor(options).schema;
}

/** Creates the outbox unless it exists. */
export async function createTable(clientOrPool: Queryable, options: TableOptions = {}): Promise<void> {
  await run(clientOrPool, statementsFor(options).create);
}

/** Measures the backlog, for a health check or a metric. It counts only the rows that the role can see. */
export async function status(clientOrPool: Queryable, options: TableOptions = {}): Promise<Status> {
  const sql = statementsFor(options);
  const [row] = await run<Json>(clientOrPool, sql.status);
  return { pending: Number(row?.pending), rejected: Number(row?.rejected), oldestSeconds: Number(row?.age) };
}
