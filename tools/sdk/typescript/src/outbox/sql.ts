/** The outbox's tables and statements. They match those of the Python library, which explains their query plans. */

import { ConfigurationError } from "../errors.js";
import { show } from "../log.js";

/** A client or a pool of `pg`. */
export interface Queryable {
  query(config: { text: string; values?: unknown[] }): Promise<{ rows: unknown[] }>;
}

/** The start of the `error` of a rejected row that later rows need not wait for. */
export const SET_ASIDE = "set aside";
/** The start of the `partition_key` of a delayed message or a cancellation. */
export const KEY_PREFIX = "delayed ";

const DEFAULT_TABLE = "comb_outbox";
const BATCH_BYTES = 1 << 20;
const NOW = "statement_timestamp()";
// The relay's commits must be durable even if the server's default is an asynchronous commit.
const DURABLY = `(SELECT set_config('synchronous_commit',
  replace(current_setting('synchronous_commit'), 'off', 'on'), true)) IS NOT NULL`;
// The random tokens tell rows apart if ids repeat, as they do after a restore of the database.
const CHOSEN = "id = ANY ($1) AND token = ANY ($2)";
// Compares with `pauseKey`.
const UNPAUSED = `CASE WHEN starts_with(partition_key, '${KEY_PREFIX}') THEN 'd' ELSE 'o' END || queue <> ALL ($1)`;
const ROW = `id, token, queue, partition_key AS key, transaction_id AS txn, payload, headers,
  trace_context AS trace, rejections, error, extract(epoch FROM ${NOW} - created_at) AS age`;

export function isPool(value: unknown): boolean {
  return typeof (value as { totalCount?: unknown } | null)?.totalCount === "number";
}

export function statements(name = DEFAULT_TABLE) {
  // PostgreSQL truncates names at 63 bytes, and the suffixes need 9.
  if (typeof name !== "string" || !/^(\w{1,63}\.)?\w{1,54}$/.test(name)) {
    throw new ConfigurationError(
      `table is ${show(name)}; use NAME or SCHEMA.NAME, with up to 54 letters, digits and '_'`,
    );
  }
  const quoted = (suffix: string) => `"${name.replace(".", '"."')}${suffix}"`;
  const [table, identity] = [quoted(""), quoted("_identity")];
  const index = (suffix: string) => `CREATE INDEX IF NOT EXISTS "${name.split(".").at(-1)}_${suffix}" ON ${table}`;
  const columns = [
    "id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
    ...["token", "queue", "partition_key", "transaction_id", "payload"].map((column) => `${column} text NOT NULL`),
    "headers text, trace_context text, created_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP",
    "rejections integer NOT NULL DEFAULT 0, error text, retry_at timestamptz",
  ];
  const options = "autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false";
  const schema = [
    `CREATE TABLE IF NOT EXISTS ${table} (${columns.join(", ")}) WITH (${options})`,
    `${index("rejected")} (queue, partition_key) WHERE error IS NOT NULL`,
    `${index("cancels")} (partition_key) WHERE payload = ''`,
    `CREATE TABLE IF NOT EXISTS ${identity} (id integer PRIMARY KEY CHECK (id = 1), name text NOT NULL)`,
  ];
  // The table and, if it is a view, the tables behind it.
  const relations = `WITH RECURSIVE used (id) AS (SELECT to_regclass('${table}')::oid UNION SELECT refobjid
    FROM used JOIN pg_rewrite AS rule ON ev_class = id JOIN pg_depend ON objid = rule.oid) SELECT id FROM used`;
  // Behind a view, the policies for its owner can apply.
  const hidesRows = `SELECT 1 FROM pg_class WHERE oid IN (${relations})
    AND (row_security_active(oid) OR (relrowsecurity AND oid <> to_regclass('${table}')))`;
  return {
    name,
    schema,
    create: `DO $$ BEGIN IF to_regclass('${table}') IS NULL OR to_regclass('${identity}') IS NULL THEN
      PERFORM pg_advisory_xact_lock(hashtext('comb_outbox')); ${schema.join("; ")}; END IF; END $$`,
    // The setting lasts until the transaction ends, so `insert` stores a row only in the transaction of `enter`.
    enter: "SELECT set_config('comb.outbox', 'entered', true)",
    insert: `INSERT INTO ${table}
      (token, queue, partition_key, transaction_id, payload, headers, trace_context, created_at)
      SELECT $1, $2, $3, $4, $5, $6, $7, ${NOW} WHERE current_setting('comb.outbox', true) = 'entered' RETURNING 1`,
    status: `SELECT count(*) AS pending, count(error) AS rejected,
      greatest(extract(epoch FROM ${NOW} - min(created_at)), 0) AS age FROM ${table}`,
    identity: `SELECT name FROM ${identity}`,
    hidesRows,
    /** The ways in which a crash of the database can lose committed rows. The table may be partitioned, or a view. */
    hazards: `SELECT 'is on a server with fsync=off' AS hazard WHERE current_setting('fsync') = 'off'
      UNION SELECT 'is unlogged' FROM pg_class WHERE relpersistence <> 'p'
      AND oid IN (SELECT to_regclass('${identity}')
        UNION SELECT relid FROM pg_partition_tree('${table}') UNION (${relations}))`,
    queues: `SELECT DISTINCT queue FROM ${table}`,
    remaining: `SELECT id, rejections FROM ${table} WHERE ${CHOSEN}`,
    /** Counts the rows, and makes them durable unless the count is 0. */
    flushByLock: `SELECT count(*) AS count FROM ${table} WHERE ${CHOSEN} AND ${DURABLY}
      AND EXISTS (SELECT 1 FROM ${table} WHERE id = $3 FOR KEY SHARE)`,
    /** The same for a role that cannot lock rows. */
    flushByMessage: `SELECT count(*) AS count,
      CASE count(*) WHEN $3 THEN pg_logical_emit_message(true, 'comb-outbox', '') IS NULL END
      FROM ${table} WHERE ${CHOSEN} AND ${DURABLY}`,
    setIdentity: `INSERT INTO ${identity} SELECT 1, $1 WHERE ${DURABLY} ON CONFLICT DO NOTHING`,
    /** The oldest rows that are neither rejected nor blocked, up to the one that reaches BATCH_BYTES. */
    ready: `SELECT ${ROW} FROM ${table} WHERE id = ANY (ARRAY(
      SELECT id FROM (
        SELECT id, sum(size) OVER (ORDER BY id) - size AS bytes_before FROM (
          SELECT id, octet_length(payload) AS size FROM ${table} AS candidate
          WHERE coalesce(error IS NULL, true) AND ${UNPAUSED} AND EXISTS (
            SELECT 1 FROM ${table} WHERE error IS NOT NULL AND NOT starts_with(error, '${SET_ASIDE}')
            AND queue = candidate.queue AND partition_key = candidate.partition_key
          ) IS NOT TRUE ORDER BY id LIMIT $2
        ) AS oldest
      ) AS measured WHERE bytes_before < ${BATCH_BYTES})) ORDER BY id`,
    /** The rejected row whose retry is most overdue, unless its error is one of $2. */
    due: `SELECT ${ROW} FROM ${table} WHERE id = (
      SELECT id FROM ${table} WHERE error IS NOT NULL AND ${UNPAUSED} AND error <> ALL ($2)
      AND (retry_at IS NULL OR retry_at <= ${NOW}) ORDER BY retry_at, id LIMIT 1)`,
    cancellations: `SELECT max(id) AS id, queue, transaction_id AS txn, headers FROM ${table}
      WHERE payload = '' AND partition_key = ANY ($1) GROUP BY queue, transaction_id, headers ORDER BY 1`,
    reject: `UPDATE ${table} SET error = $3, rejections = rejections + 1,
      retry_at = ${NOW} + make_interval(secs => $4) WHERE ${CHOSEN}`,
    release: `UPDATE ${table} SET error = NULL, retry_at = NULL WHERE error = ANY ($1)`,
    delete: `DELETE FROM ${table} WHERE ${CHOSEN} AND ${DURABLY}`,
  };
}

export type Statements = ReturnType<typeof statements>;
