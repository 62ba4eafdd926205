/**
 * Reads batches from the table, and gives each shard's rows to its publisher. Without shards there is one publisher.
 *
 * SQL cannot tell a row's shard. So a row that cannot be published now is marked like a rejected one, which takes it and
 * its partition out of the following batches. The marks of an unavailable shard are removed together when it returns.
 */

import { Rerouted } from "../errors.js";
import { isSpread, type KnownMap, ownerOfMessage, shardsInUse, shardsOf } from "../shards.js";
import { Job, now, sleep } from "../time.js";
import type { Transport } from "../transport.js";
import { Laggards } from "./laggards.js";
import {
  MAX_RETRY_SECONDS,
  NO_PARTITION_MARKS,
  Overtaken,
  PAUSE_SECONDS,
  pauseKey,
  Pauses,
  Publisher,
  Stalled,
} from "./publisher.js";
import { SET_ASIDE } from "./sql.js";
import { identity, isUnordered, partitionOf, type Row, RowsGone, type Table } from "./table.js";

/** While other rows are ready, they get this multiple of the time that a failed retry took. */
const READY_SHARE = 20;
/** The longest time that the other shards wait for a request to one. */
const STALL_SECONDS = 3;
/** After this many rows in a row have got their new partitions, the quota counts as raised, and the others go in batches. */
const RELEASE_AFTER = 32;

/** The `error` of a row that waits for this shard: with the rest of its partition, or alone. */
const marks = (shard: number) => [`waiting for shard ${shard}`, `${SET_ASIDE}: waiting for shard ${shard}`];

export class Distributor {
  /** The last step found that another relay is active. */
  overtaken = false;
  /** The unavailable shards. Each is recovered in the background, because its requests may take long to fail. */
  readonly outages = new Map<number, { error: unknown; probe: Job }>();
  #map: KnownMap;
  readonly #publishers = new Map<number, Publisher>();
  readonly #laggards = new Laggards();
  /** The size of the next batch without the laggards, and with them. */
  readonly #limits: { prompt: number; all: number };
  // Separate from those for new rows, so that neither can starve the other.
  readonly #pausedRetries = new Pauses();
  #retryAt = 0;
  /** Consecutive successful retries of rows that waited for a new partition. */
  #admitted = 0;

  constructor(
    private readonly table: Table,
    private readonly transport: Transport,
    private readonly namespace: string,
    private readonly batch: number,
    private readonly signal: AbortSignal,
  ) {
    this.#limits = { prompt: batch, all: batch };
  }

  /**
   * Publishes one batch and retries one rejected row. Returns false if there was neither.
   *
   * `retried` collects the ids of the retried rows, and a row that is in it does not count as work.
   */
  async step(retried = new Set<bigint>()): Promise<boolean> {
    this.overtaken = false;
    try {
      await this.#recover();
      const wasReady = (await this.#publishReady("prompt")) !== undefined;
      const started = now();
      if (started < this.#retryAt && wasReady) return true;
      const lagging = this.#laggards.current().length ? await this.#publishReady("all") : undefined;
      const due = await this.table.due(this.#pausedRetries.current(), [...this.outages.keys()].flatMap(marks));
      // Another relay or an earlier run may have left marks.
      const obsolete = [...this.#publishers.keys()].map(marks).find((each) => each.includes(due[0]?.error ?? ""));
      if (obsolete) {
        await this.table.release(obsolete);
        return true;
      }
      const isRetried = due.length > 0 && (await this.#publish(due, this.#pausedRetries));
      if (NO_PARTITION_MARKS.includes(due[0]?.error ?? "")) await this.#countAdmission(isRetried);
      if (lagging === false || !(lagging || isRetried))
        this.#retryAt = started + Math.min(READY_SHARE * (now() - started), MAX_RETRY_SECONDS);
      const isNew = due.some((row) => !retried.has(row.id));
      for (const row of due) retried.add(row.id);
      return wasReady || lagging !== undefined || isRetried || isNew;
    } catch (error) {
      for (const publisher of this.#publishers.values()) publisher.version = undefined;
      this.overtaken = error instanceof Overtaken;
      if (this.overtaken || error instanceof Rerouted || error instanceof RowsGone) return true;
      throw error;
    }
  }

  async #countAdmission(isAdmitted: boolean): Promise<void> {
    this.#admitted = isAdmitted ? this.#admitted + 1 : 0;
    if (this.#admitted < RELEASE_AFTER) return;
    this.#admitted = 0;
    for (const publisher of this.#publishers.values()) publisher.withoutPartitions.clear();
    await this.table.release(NO_PARTITION_MARKS);
  }

  /** Returns whether the batch was stored, or undefined if no row is ready. */
  async #publishReady(queues: "prompt" | "all"): Promise<boolean | undefined> {
    const paused = [...this.#publishers.values()].flatMap(({ pauses }) => pauses.current());
    const skipped = paused.filter((key) => !isSpread(this.#map, key.slice(1)));
    const limit = this.#limits[queues];
    const laggards = queues === "all" ? [] : this.#laggards.current();
    const rows = await this.table.ready(limit, skipped.concat(laggards));
    if (!rows.length) return undefined;
    // Halving finds the row that the daemon rejects, or the size that it accepts.
    // That suits the first full queue too, which often has capacity for a smaller batch.
    const stored = await this.#publish(this.#independent(rows), undefined, laggards.length > 0);
    this.#limits[queues] = stored ? Math.min(2 * limit, this.batch) : Math.max(1, rows.length >> 1);
    return stored;
  }

  /** Recovers the receipt of every available shard, which must precede the read of a batch. */
  async #recover(): Promise<void> {
    const { table, transport, namespace, signal, outages } = this;
    const { map } = transport.deployment;
    if (map !== this.#map || !this.#publishers.size) {
      this.#map = map;
      for (const shard of shardsInUse(map))
        this.#publishers.set(
          shard,
          new Publisher(table, transport, namespace, map, shard, signal, this.#waitFor, this.#laggards),
        );
      outages.clear();
    }
    for (const [shard, publisher] of this.#publishers) {
      const probe = outages.get(shard)?.probe;
      if (probe && !probe.ended.isSet) continue;
      try {
        if (outages.delete(shard)) await probe?.result.then(() => table.release(marks(shard)));
        if (publisher.version === undefined) await publisher.recover(false);
      } catch (error) {
        this.#suspend(shard, error);
      }
    }
  }

  /** A slow request is not cancelled. The receipt shows its outcome. */
  readonly #waitFor = async <T>(shard: number, request: Promise<T>): Promise<T> => {
    if (this.#publishers.size === 1 || this.outages.has(shard)) return request;
    if (await new Job(() => request).ended.wait(STALL_SECONDS)) return request;
    throw new Stalled(`no response within ${STALL_SECONDS} s, so the rows for shard ${shard} wait`);
  };

  /** Leaves a shard alone until it has recovered. Throws the error if it concerns more than that shard. */
  #suspend(shard: number, error: unknown): void {
    if (this.#publishers.size === 1 || !this.transport.mayResend(error)) throw error;
    this.transport.warn(error);
    const publisher = this.#publishers.get(shard)!;
    publisher.version = undefined;
    const probe = new Job(() => sleep(PAUSE_SECONDS, this.signal).then(() => publisher.recover(true)));
    this.outages.set(shard, { error, probe });
  }

  /** Only a cancellation without a partition can have several. */
  #owners(row: Row): number[] {
    const { queue, txn: transactionId } = row;
    if (!isSpread(this.#map, queue)) return shardsOf(this.#map, queue);
    const partition = partitionOf(row);
    if (partition === undefined) return shardsOf(this.#map, queue);
    return [ownerOfMessage(this.#map, { queue, partition, transactionId })];
  }

  /** Leaves the rows for a later batch that must see the outcome of an earlier row of this one. */
  #independent(rows: Row[]): Row[] {
    // Within one transaction, the daemon merges an immediate and a delayed message without comparing their data.
    const kinds = new Map<string, boolean>();
    const end = rows.findIndex((row) => {
      if (!row.payload) return false;
      const message = JSON.stringify([row.queue, partitionOf(row), row.txn]);
      if (kinds.get(message) === !row.isTimer) return true;
      kinds.set(message, row.isTimer);
      return false;
    });
    // A cancellation for several shards may be repeated on some, so no other row with its id goes with it.
    const [seen, closed] = [new Set<string>(), new Set<string>()];
    return (end < 0 ? rows : rows.slice(0, end)).filter((row) => {
      if (!row.isTimer) return true;
      const id = identity(row);
      if (this.#owners(row).length > 1) closed.add(id);
      return seen.has(id) ? !closed.has(id) : seen.add(id);
    });
  }

  /** Returns false if some rows failed, and fewer might succeed. */
  async #publish(rows: Row[], retries?: Pauses, mayDefer = false): Promise<boolean> {
    // The shards that each row has yet to reach. Only the last one deletes it.
    const missing = new Map(rows.map((row) => [row.id, new Set(this.#owners(row))]));
    let stored = true;
    for (const [shard, publisher] of this.#publishers) {
      const part = rows.filter((row) => missing.get(row.id)!.has(shard));
      const paused = retries ? [] : publisher.pauses.current();
      const isHeld = (row: Row) => paused.includes(pauseKey(row));
      await this.#hold(part.filter(isHeld), `shard ${shard} has rejected an earlier row of this queue`, PAUSE_SECONDS);
      const own = part.filter((row) => !isHeld(row)).map((row) => ({ ...row, stays: missing.get(row.id)!.size > 1 }));
      if (own.length && !this.outages.has(shard)) {
        try {
          if (!(await publisher.publish(own, retries ?? publisher.pauses, mayDefer))) stored = false;
          for (const id of publisher.applied) missing.get(id)!.delete(shard);
        } catch (error) {
          this.#suspend(shard, error);
        }
      }
      if (this.outages.has(shard)) await this.#hold(own, marks(shard)[0]!, 0);
    }
    return stored;
  }

  /** Marks only the first row of a partition, because a marked row can be retried before those that it blocks. */
  async #hold(rows: Row[], reason: string, seconds: number): Promise<void> {
    const alone = rows.filter((row) => isUnordered(this.#map, row));
    const ordered = rows.filter((row) => !isUnordered(this.#map, row));
    const firsts = new Map(ordered.reverse().map((row) => [`${row.queue}\0${row.key}`, row]));
    if (firsts.size) await this.table.reject([...firsts.values()], reason, seconds);
    if (alone.length) await this.table.reject(alone, `${SET_ASIDE}: ${reason}`, seconds);
  }
}
