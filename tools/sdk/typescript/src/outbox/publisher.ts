/**
 * Moves rows from the table to the daemon, once each, by the same rules as the Python library.
 *
 * A batch is pushed in one transaction with its receipt: a key-value entry that lists its rows. The transaction requires
 * the version of the previous receipt, whose rows were deleted before the batch was read. So the only published rows in
 * the table are those of the current receipt, and a batch that another relay has overtaken rolls back.
 */

import { segment } from "../checks.js";
import { keyPrefix, warnIfElsewhere } from "../delays.js";
import { hasCode, Rejected, Rerouted, Unavailable } from "../errors.js";
import { stringify } from "../json.js";
import { show } from "../log.js";
import { type KnownMap, shardsOf } from "../shards.js";
import { now } from "../time.js";
import type { Transport } from "../transport.js";
import { type Laggards, matches } from "./laggards.js";
import { KEY_PREFIX, SET_ASIDE } from "./sql.js";
import { encode, identity, InvalidRow, isUnordered, type Key, partitionOf, type Row, type Table } from "./table.js";

export const MAX_RETRY_SECONDS = 30;
export const PAUSE_SECONDS = 1;
/** Limits the timer keys that one transaction cancels, so that it fits a daemon with small files. */
const PAGE_BYTES = 1 << 15;
const NEVER_SECONDS = 50 * 365 * 24 * 3600;
const NO_PARTITION =
  "quota_exceeded: the row needs a new partition, and the policy of its queue is at quotas.partitions";
/** The `error` of a row that was not sent because it needs a new partition: with the rest of its partition, or alone. */
export const NO_PARTITION_MARKS = [NO_PARTITION, `${SET_ASIDE}: ${NO_PARTITION}`];
/** How long a queue is assumed to stay at `quotas.partitions`. */
const QUOTA_SECONDS = 5;

type Version = number | bigint;
type Verdict = { duplicate?: boolean; payloadDiffers?: boolean | null; deduplicates?: boolean; keepsOrder?: boolean };
type Result = { version: Version; status?: string; payloadDiffers?: boolean | null };
type Committed = { success: boolean; reason: string; error: string; results: Result[] };

/** The receipt has changed since the batch was read. */
export class Overtaken extends Error {}

/** The relay has stopped waiting for a request, which may still be committed. */
export class Stalled extends Unavailable {}

/** At least one queue of the batch rejects rows, and halving the batch would be a slow way to find them all. */
class QueueRejected extends Error {
  constructor(readonly lacksPartitions: boolean) {
    super();
  }
}

/** Queues that are left alone until a time, so that a full one is not tried once for each of its partitions. */
export class Pauses extends Map<string, number> {
  current(): string[] {
    for (const [queue, end] of this) if (end <= now()) this.delete(queue);
    return [...this.keys()];
  }
}

/** The delayed and the ordinary rows of a queue pause separately, so that a full queue holds no cancellation. */
export const pauseKey = (row: Row) => (row.key.startsWith(KEY_PREFIX) ? "d" : "o") + row.queue;
const placeOf = (row: Row) => JSON.stringify([row.queue, row.key]);
const names = (rows: Row[]) => JSON.stringify(rows.map((row) => [row.queue, row.txn]));
const untraced = (row: Row): Row => ({ ...row, trace: null });

/** Ends a batch before a row whose id an earlier row cancels. Until then, that id is a duplicate. */
function untilReuse(rows: Row[]): Row[] {
  const cancelled = new Set<string>();
  for (const [index, row] of rows.entries()) {
    if (row.isTimer && !row.payload) cancelled.add(names([row]));
    else if (!row.isTimer && cancelled.has(names([row]))) return rows.slice(0, index);
  }
  return rows;
}

/** Whether the daemon may accept other rows for the same queue. */
function concernsOnlyTheRow(error: Error): boolean {
  if (hasCode(error, "timers_quota_exceeded", "timer_horizon_exceeded")) return true;
  if (!(error instanceof Rejected)) return error instanceof InvalidRow;
  return [200, 400, 409, 413, 422].includes(error.status) || error.neverFits || error.quota === "partitions";
}

/**
 * The new rows that are marked at once, because finding each by halving would hold up the ordinary rows.
 * Only the first row of an id qualifies: a marked row is retried before the rows that it blocks.
 */
function rejectedTogether(rows: Row[], error: Error): Row[] {
  if (!hasCode(error, "timers_quota_exceeded")) return [];
  const firsts = [...new Map(rows.toReversed().map((row) => [identity(row), row])).values()];
  return firsts.filter((row) => row.isTimer && row.payload && !row.cancelled && !row.rejections);
}

/** Publishes to one shard, which has a receipt of its own. */
export class Publisher {
  /** The version of a receipt whose rows are deleted, or 0 before the first. Undefined if it has to be read. */
  version: Version | undefined;
  /** The queues that take no new rows. */
  readonly pauses = new Pauses();
  /** The queues that are at `quotas.partitions`. */
  readonly withoutPartitions = new Pauses();
  /** The rows with `stays` that the latest `publish` has applied. */
  readonly applied = new Set<bigint>();
  #key = "";

  constructor(
    private readonly table: Table,
    private readonly transport: Transport,
    private readonly namespace: string,
    private readonly map: KnownMap,
    private readonly shard: number,
    private readonly signal: AbortSignal,
    private readonly waitFor: <T>(shard: number, request: Promise<T>) => Promise<T>,
    private readonly laggards: Laggards,
  ) {}

  #send<T>(path: string, body?: string, rows: Row[] = []): Promise<T> {
    const route = (map: KnownMap) => {
      if (map !== this.map) throw new Rerouted();
      return this.shard;
    };
    const limits = { retryFor: 0, signal: this.signal, route, queues: rows.map(({ queue }) => queue) };
    return this.waitFor(this.shard, this.transport.send(body ? "POST" : "GET", `/api/v1/${path}`, body, limits));
  }

  async #receipt(): Promise<{ version: Version; value: { rows: Key[] } }> {
    type Entry = { found: boolean; version: Version; value: { rows: Key[] } };
    const entry = await this.#send<Entry>(`kv/${this.namespace}/${segment(this.#key)}`);
    return entry.found ? entry : { version: 0, value: { rows: [] } };
  }

  async recover(testsWrites: boolean): Promise<void> {
    // A receipt from before the shards keeps its key. The prefix places any other on its shard.
    const isPlain = this.shard === 0 && shardsOf(this.map, this.namespace)[0] === 0;
    this.#key = (isPlain ? "" : `comb-shard-${this.shard}:`) + (await this.table.identity());
    const { version, value } = await this.#receipt();
    await this.table.delete(value.rows);
    this.version = version;
    if (testsWrites) await this.#commit([], []);
  }

  /**
   * Returns false if the rows failed, and fewer might succeed.
   *
   * If a queue rejects its rows, the batch is sent in parts of whole queues, which shrink after a rejection and grow
   * after a success. So each such queue costs about one request, and its rows stay in the table for a later batch.
   * With `mayDefer`, a full or forbidden queue becomes a laggard. Without it, the caller halves the batch.
   */
  async publish(all: Row[], pauses: Pauses, mayDefer: boolean): Promise<boolean> {
    this.applied.clear();
    // A retry has one row.
    if (all[0]!.error !== null) return this.#publish(all, pauses);
    const known = new Set(this.withoutPartitions.current());
    const rows = (await this.#holdNewPartitions(all, known)).map((row) => ({ row, queue: pauseKey(row) }));
    const keys = [...new Set(rows.map(({ queue }) => queue))];
    for (let count = keys.length; count; count = Math.min(count, keys.length)) {
      const chosen = new Set(keys.slice(0, count));
      const check = (error: Rejected) => {
        if (error.quota === "partitions") {
          if (error.isUsedUp && [...chosen].some((key) => key.startsWith("o") && !known.has(key)))
            throw new QueueRejected(true);
        } else if (mayDefer && hasCode(error, "backlog_full", "quota_exceeded", "forbidden", "encryption_key_missing"))
          throw new QueueRejected(false);
      };
      try {
        const part = rows.filter(({ queue }) => chosen.has(queue)).map(({ row }) => row);
        if (!(await this.#publish(part, pauses, check))) return false;
        keys.splice(0, count);
        count *= 2;
      } catch (error) {
        if (!(error instanceof QueueRejected)) throw error;
        if (count > 1) count >>= 1;
        else if (error.lacksPartitions) this.withoutPartitions.set(keys.shift()!, now() + QUOTA_SECONDS);
        else this.laggards.add(keys.shift()!);
      }
    }
    return true;
  }

  /** Marks the rows that need a new partition in one of these queues, and returns those of other partitions. */
  async #holdNewPartitions(rows: Row[], queues: Set<string>): Promise<Row[]> {
    const affected = rows.filter((row) => queues.has(pauseKey(row)));
    const firsts = [...new Map(affected.toReversed().map((row) => [placeOf(row), row])).values()];
    if (!firsts.length) return rows;
    const entries = firsts.map(({ queue, key }) => ({ queue, partition: key, timestamp: 0 }));
    let found: { entries: { highWatermark: Version }[] };
    try {
      found = await this.#send("fetch/offsets", stringify({ entries }), rows);
    } catch (error) {
      // Halving finds the rows instead.
      if (error instanceof Rejected) return rows;
      throw error;
    }
    // A marked row is retried before those that it blocks, so only the first of an ordered partition is marked.
    const [ordered, keepsOrder] = [new Array<Row>(), new Map<string, boolean>()];
    for (const row of firsts.filter((_, index) => !found.entries[index]!.highWatermark)) {
      const blocks = await this.#keepsOrder(row);
      keepsOrder.set(placeOf(row), blocks);
      if (blocks) ordered.push(row);
      this.laggards.add(pauseKey(row));
    }
    const held = affected.filter((row) => keepsOrder.has(placeOf(row)));
    const alone = held.filter((row) => !keepsOrder.get(placeOf(row)));
    for (const [index, marked] of [ordered, alone].entries())
      if (marked.length) await this.table.reject(marked, NO_PARTITION_MARKS[index]!, 1);
    if (held[0]) {
      this.transport.log.error(
        `${held.length} rows of ${this.table.sql.name}, such as row ${held[0].id} for ${show(held[0].queue)}, need ` +
          "new partitions beyond quotas.partitions; they are retried until you raise the quota or delete them",
      );
    }
    return rows.filter((row) => !keepsOrder.has(placeOf(row)));
  }

  /** `check` sees a rejection first, and may throw. */
  async #publish(rows: Row[], pauses: Pauses, check?: (error: Rejected) => void): Promise<boolean> {
    try {
      await this.table.markCancelled(rows);
      rows = await this.#compareDelayed(rows);
      const identities = rows.filter((row) => !row.isTimer).map(identity);
      if (new Set(identities).size < identities.length) rows = await this.#settleDuplicates(rows);
      await this.#push(rows).catch(async (error: unknown) => {
        if (!hasCode(error, "duplicate")) throw error;
        await this.#push(await this.#settleDuplicates(rows));
      });
      return true;
    } catch (error) {
      if (error instanceof Stalled) throw error;
      if (!(error instanceof Rejected || error instanceof Unavailable || error instanceof InvalidRow)) throw error;
      if (error instanceof Rejected) check?.(error);
      // The daemon checks the pushes first, so a stale or resent batch can fail in any way.
      if ((await this.#receipt()).version !== this.version) throw new Overtaken();
      const delayed = rejectedTogether(rows, error);
      if (delayed.length) {
        await this.#commit([], []);
        await this.table.reject(delayed, error.message, 1);
        this.transport.log.error(
          `${delayed.length} delayed rows of ${this.table.sql.name} were rejected, and block no ordinary row: ` +
            `${show(error.message)}; they are retried`,
        );
      } else if (rows.length === 1) await this.#settle(rows[0]!, error, pauses);
      return delayed.length > 0;
    }
  }

  async #push(rows: Row[]): Promise<void> {
    try {
      if (rows.length) await this.#commit(rows, rows);
    } catch (error) {
      if (rows.length === 1 && hasCode(error, "ambiguous")) return this.#cancelEach(rows[0]!);
      if (rows.length > 1 || !hasCode(error, "bad_headers") || !rows[0]!.trace) throw error;
      // Tracing must not block a message that is valid without it.
      await this.#commit(rows.map(untraced), rows);
    }
  }

  /**
   * Names each partition that has the row's id pending, as the daemon requires if there are several.
   * The application has already committed, so it cannot be asked. The row stays until its last page.
   */
  async #cancelEach(row: Row): Promise<void> {
    type Page = { rows: { partition: string }[]; nextAfter: string | null };
    const prefix = keyPrefix(row.txn);
    const limit = 1 + Math.floor(PAGE_BYTES / (prefix.length + 256));
    const page = await this.#send<Page>(`timers/${segment(row.queue)}?limit=${limit}&prefix=${prefix}`);
    const named = page.rows.map(({ partition }) => ({ ...row, headers: stringify([{ op: "withdraw", partition }]) }));
    await this.#commit(named, page.nextAfter ? [] : [row]);
  }

  async #keepDiffering(row: Row): Promise<void> {
    const reason = `${show(row.queue)} already has the transaction id ${show(row.txn)} with different data`;
    // A retry would publish the row as soon as the deduplication window has ended.
    await this.table.reject([row], `${SET_ASIDE}: payload_differs: ${reason}`, NEVER_SECONDS);
    this.transport.log.error(
      `row ${row.id} of ${this.table.sql.name} is not published (payload_differs): ${reason}; ` +
        "delete the row, or give it another transaction_id and set retry_at to NULL",
    );
  }

  /**
   * Sets the delayed rows aside whose id is known with other data, because a transaction would accept them as
   * duplicates. One that follows another operation on its id waits for a later batch, which can compare it.
   */
  async #compareDelayed(batch: Row[]): Promise<Row[]> {
    const [seen, left] = [new Map<string, Row>(), new Set<string>()];
    const rows = batch.filter((row) => {
      if (!row.isTimer || row.cancelled) return true;
      const id = identity(row);
      if (row.payload && (seen.get(id) ?? row).payload !== row.payload) left.add(id);
      return seen.set(id, row) && !left.has(id);
    });
    const delayed = rows.filter((row) => row.isTimer && row.payload && !row.cancelled);
    if (!delayed.length) return rows;
    const items = delayed.map((row) =>
      encode({ ...untraced(row), isTimer: false, key: partitionOf(row)!, headers: null }),
    );
    const verdicts = await this.#send<Verdict[]>("push/check", `{"items":[${items.join()}]}`, delayed);
    const differing = delayed.filter((_, index) => verdicts[index]!.payloadDiffers);
    // This throws if another relay has published rows since the batch was read.
    if (differing.length) await this.#commit([], []);
    for (const row of differing) await this.#keepDiffering(row);
    return rows.filter((row) => !differing.includes(row));
  }

  /** Deletes the duplicates, sets those with different data aside, and returns the rows to publish now. */
  async #settleDuplicates(batch: Row[]): Promise<Row[]> {
    const all = untilReuse(batch);
    const [{ log }, table] = [this.transport, this.table.sql.name];
    const rows = all.filter((row) => !row.isTimer);
    if (!rows.length) return all;
    const verdicts = await this.#send<Verdict[]>(
      "push/check",
      `{"items":[${rows.map(untraced).map(encode).join()}]}`,
      rows,
    );
    const checked = rows.map((row, index) => ({ ...verdicts[index], ...row }));
    const deleted = checked.filter((row) => row.duplicate && !row.payloadDiffers);
    if (checked.some((row) => row.duplicate)) await this.#commit([], deleted);
    if (deleted.length) {
      log.info(`deleted rows of ${table} whose queues already have their transaction ids: ${names(deleted)}`);
    }
    for (const row of checked) if (row.payloadDiffers) await this.#keepDiffering(row);
    // The daemon would merge a row with an earlier one of the same id. In a queue that deduplicates, a row with other
    // data is left for a later batch, which compares it. In any other queue it is published, so the batch ends there.
    const [remaining, firsts] = [all.filter((row) => row.isTimer), new Map<string, Row>()];
    for (const row of checked.filter((row) => !row.duplicate)) {
      const first = firsts.get(identity(row));
      if (!first) firsts.set(identity(row), row);
      else if (!row.deduplicates) break;
      if (!first || first.payload === row.payload) remaining.push(row);
    }
    return remaining;
  }

  /** Whether later rows of its partition must wait for it. In doubt they do, until its next retry. */
  async #keepsOrder(row: Row): Promise<boolean> {
    const { queue, key } = row;
    if (isUnordered(this.map, row)) return false;
    if (key !== "Default") return true;
    try {
      const [verdict] = await this.#send<Verdict[]>("push/check", stringify({ items: [{ queue, payload: 0 }] }));
      return verdict?.keepsOrder ?? true;
    } catch (error) {
      if (error instanceof Rejected) return true;
      throw error;
    }
  }

  /** Handles a row that failed on its own. */
  async #settle(row: Row, error: Error, pauses: Pauses): Promise<void> {
    // This throws if the cause is not the row. Otherwise it fences a request that is still in flight.
    await this.#commit([], []);
    const [reason, isAlone] = [error.message, concernsOnlyTheRow(error)];
    if (!isAlone) pauses.set(pauseKey(row), now() + PAUSE_SECONDS);
    const seconds = isAlone ? Math.min(2 ** row.rejections, MAX_RETRY_SECONDS) : PAUSE_SECONDS;
    // It keeps its mark, by which such rows are released together.
    if (
      row.error &&
      NO_PARTITION_MARKS.includes(row.error) &&
      error instanceof Rejected &&
      error.quota === "partitions"
    )
      return this.table.reject([row], row.error, seconds);
    const blocks = await this.#keepsOrder(row);
    await this.table.reject([row], blocks ? reason : `${SET_ASIDE}: ${reason}`, seconds);
    const blocked = row.isTimer ? `the delayed message ${show(row.txn)}` : `the partition ${show(row.key)}`;
    this.transport.log.error(
      `row ${row.id} of ${this.table.sql.name} was rejected, and blocks ${blocks ? blocked : "no other row"} of ` +
        `${show(row.queue)}: ${show(reason)}; it is retried until you remove the cause, or correct or delete the row`,
    );
    if (!row.rejections) await this.#addLaggards(row, error);
  }

  /** A quota concerns all queues of its policy, so they need not be found one by one. */
  async #addLaggards(row: Row, error: Error): Promise<void> {
    const [key, policy] = [pauseKey(row), error instanceof Rejected && error.policy];
    const isKnown = this.laggards.current().includes(key);
    this.laggards.add(key, Boolean(policy) || !concernsOnlyTheRow(error));
    if (!policy || isKnown) return;
    try {
      const { queues: patterns } = await this.#send<{ queues: string[] }>(`policies/${segment(policy)}`);
      for (const queue of await this.table.queues())
        if (patterns.some((pattern) => matches(pattern, queue))) this.laggards.add(pauseKey({ ...row, queue }));
    } catch (cause) {
      // The token may not cover the whole policy.
      if (!(cause instanceof Rejected)) throw cause;
    }
  }

  /** Stores `pushed` together with a receipt for `finished`, and then deletes those. */
  async #commit(pushed: Row[], finished: Row[]): Promise<void> {
    const rows = finished.filter((row) => !row.stays).map((row): Key => [row.id, row.token]);
    const receipt = { op: "put", ns: this.namespace, key: this.#key, value: { rows }, forever: true };
    const items = pushed.filter((row) => !row.isTimer).map(encode);
    const timers = pushed.filter((row) => row.isTimer && !row.cancelled);
    const operations = items.length ? `{"type":"push","items":[${items.join()}]}` : "";
    const kv = stringify({ ...receipt, expect: this.version, required: true });
    const local = this.map ? '"shardLocal":true,' : "";
    const body = `{${local}"operations":[${operations}],"kv":[${kv}],"timers":[${timers.map(encode).join()}]}`;
    const response = await this.#send<Committed>("transaction", body, pushed);
    if (!response.success)
      throw response.reason === "kv_precondition"
        ? new Overtaken()
        : new Rejected(200, response.reason, response.error);
    this.laggards.remove(pushed.map(pauseKey));
    for (const row of finished) if (row.stays) this.applied.add(row.id);
    const [stored, ...results] = response.results.slice(-1 - timers.length);
    // A producer has used the id since the comparison. A new receipt keeps the row from being deleted.
    const differing = timers.filter((_, index) => results[index]?.payloadDiffers);
    for (const row of differing) await this.#keepDiffering(row);
    await this.table.delete(rows.filter(([id]) => !differing.some((row) => row.id === id)));
    this.version = stored?.version;
    if (differing.length) await this.#commit([], []);
    const missed = timers.filter((row, index) => !row.payload && results[index]?.status !== "cancelled");
    for (const row of missed.filter((row) => partitionOf(row) !== undefined))
      if (!(await warnIfElsewhere(this.transport, row, [this.shard], this.signal))) break;
  }
}
