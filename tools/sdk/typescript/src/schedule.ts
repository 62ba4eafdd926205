/**
 * Decides which pushes share a request. It does no I/O; see docs/adr/0080-libraries-combine-requests.md.
 *
 * A call is sent after the earlier calls for its partitions have ended, or in the same request as they are.
 *
 * The calls of a failed request continue in channels of their own. Only MAX_TURNS of those send at a time, which bounds
 * the connections. The others wait in one line per queue, and the lines take turns, so a full queue cannot starve another.
 * Each shard has its own channels and turns.
 */

import { Rejected, Rerouted } from "./errors.js";
import type { PushResult } from "./messages.js";
import { type Nodes } from "./nodes.js";
import { isRoutedById, type KnownMap } from "./shards.js";
import { now } from "./time.js";

const MAX_MESSAGES = 1000;
const MAX_BYTES = 512 * 1024;
const MAX_REQUESTS = 4;
const MAX_TOKENS = 1024;
const MAX_TURNS = 16;
/** After this time, a request no longer delays the calls for other partitions. */
export const SLOW_SECONDS = 1;

export type Outcome = PushResult[] | Error;

/** A shard according to one version of the map. */
export class Destination {
  readonly shared = new Map<string | undefined, Channel>();
  readonly turns = new Set<Channel>();
  readonly lines = new Map<string, Set<Channel>>();

  constructor(
    readonly map: KnownMap,
    readonly shard: number,
    readonly nodes: Nodes,
  ) {}
}

/** The messages of one call of `push` or `pushMany` for one shard. */
export interface Entry {
  readonly destination: Destination;
  readonly pushes: { queue: string; partition: string; transactionId: string; hasGeneratedId: boolean }[];
  /** The queue of its first message. */
  readonly queue: string;
  /** The queue, partition and transaction id of each message whose id the caller has chosen. */
  readonly ids: string[];
  /** Its messages as JSON, separated by commas. */
  items: string;
  readonly resendUntil: number;
  partitions: Partition[];
  /** Set while the caller is waiting for an outcome. */
  channel: Channel | undefined;
  isSent: boolean;
}

interface Partition {
  readonly key: string;
  /** The unfinished calls, oldest first. */
  readonly entries: Entry[];
  /** How many of them are in flight. */
  sent: number;
}

/** Calls that may share a request. */
export class Channel {
  /** The unsent calls that are first in all their partitions. */
  readonly ready = new Set<Entry>();
  requests = 0;
  busyUntil = 0;

  /** Where it waits for a turn. The channel in which calls start needs none. */
  readonly line: string | undefined;

  constructor(
    readonly destination: Destination,
    readonly token: string | undefined,
    queue?: string,
    readonly resends = false,
  ) {
    this.line = queue === undefined ? undefined : `${resends} ${queue}`;
  }
}

interface Request {
  readonly channel: Channel;
  readonly entries: Entry[];
  readonly partitions: Set<Partition>;
  messages: number;
}

function concernsAll(error: Error): boolean {
  if (!(error instanceof Rejected)) return true;
  return error.status >= 500 && !["encryption_key_missing", "storage_full"].includes(error.code);
}

/** The calls that may join a request. `followers` and `ids` grow while it is filled. */
function* candidates({ channel, partitions }: Request, followers: Entry[], ids: Set<string>): Generator<Entry> {
  yield* channel.ready;
  for (const entry of followers) {
    const isNext = (each: Partition) => each.entries[each.sent] === entry && (!each.sent || partitions.has(each));
    if (entry.channel !== channel || !entry.partitions.every(isNext)) continue;
    // The daemon merges equal ids within a request, even in a queue without deduplication.
    if (!entry.ids.some((id) => ids.has(id))) yield entry;
  }
}

export class Schedule {
  readonly #partitions = new Map<string, Partition>();

  /** `start` arranges a later `take` on behalf of a call, and `notify` passes an outcome to its caller. */
  constructor(
    private readonly start: (entry: Entry, channel: Channel) => void,
    private readonly notify: (entry: Entry, outcome: Outcome) => void,
    private readonly maxMessages = MAX_MESSAGES,
  ) {}

  /**
   * Gives a call its position, which it keeps across resends until `remove`.
   *
   * After a change of the map, the parts of an unsent call take the position of that `original`.
   */
  add(destination: Destination, pushes: Entry["pushes"], items: string, resendUntil: number, original?: Entry): Entry {
    const { queue } = pushes[0]!;
    const entry: Entry = {
      destination,
      pushes,
      queue,
      items,
      resendUntil,
      ids: [],
      partitions: [],
      channel: undefined,
      isSent: false,
    };
    const alone: Partition = { key: "", entries: [], sent: 0 };
    const joined = pushes.length > 1 ? new Set<Partition>() : undefined;
    for (const push of pushes) {
      // Messages that are routed by id have no order, so they need not wait for another shard.
      const shard = isRoutedById(destination.map, push) ? `\0${destination.shard}` : "";
      const key = `${push.queue}\0${push.partition}${shard}`;
      if (!push.hasGeneratedId) entry.ids.push(`${key}\0${push.transactionId}`);
      // The position of `original` says nothing about those of them that have already moved.
      let partition = original && shard ? alone : this.#partitions.get(key);
      if (!partition) this.#partitions.set(key, (partition = { key, entries: [], sent: 0 }));
      if (joined?.has(partition)) continue;
      joined?.add(partition);
      if (original) partition.entries.splice(partition.entries.indexOf(original), 0, entry);
      else partition.entries.push(entry);
      entry.partitions.push(partition);
    }
    return entry;
  }

  submit(entry: Entry, token: string | undefined, alone: boolean): void {
    const { destination } = entry;
    const { shared } = destination;
    if (shared.size > MAX_TOKENS) shared.clear();
    if (!shared.has(token)) shared.set(token, new Channel(destination, token));
    entry.channel = alone ? new Channel(destination, token, entry.queue, true) : shared.get(token);
    this.offer(entry);
  }

  /** Withdraws a call. One that is in flight holds its partitions until the request ends. */
  remove(entry: Entry): void {
    entry.channel?.ready.delete(entry);
    if (entry.channel) this.#releaseIfIdle(entry.channel);
    entry.channel = undefined;
    if (!entry.isSent) for (const partition of this.#unlink(entry)) this.#advance(partition);
  }

  #unlink(entry: Entry): Partition[] {
    for (const { entries } of entry.partitions) entries.splice(entries.indexOf(entry), 1);
    return entry.partitions.splice(0);
  }

  #advance({ key, entries }: Partition): void {
    if (entries[0]) this.offer(entries[0]);
    else this.#partitions.delete(key);
  }

  /** Starts a request for this call if nothing is in its way. */
  offer(entry: Entry): void {
    const { channel } = entry;
    if (!channel || entry.isSent) return;
    if (!channel.ready.has(entry) && entry.partitions.some(({ entries }) => entries[0] !== entry)) return;
    channel.ready.add(entry);
    this.#wake(channel);
  }

  /** Takes a channel without calls out of its line, or passes its turn on. */
  #releaseIfIdle(channel: Channel): void {
    if (!channel.line || channel.ready.size || channel.requests) return;
    const { turns, lines } = channel.destination;
    lines.get(channel.line)?.delete(channel);
    turns.delete(channel);
    for (const [line, waiting] of lines) {
      if (turns.size >= MAX_TURNS) return;
      lines.delete(line);
      const [next] = waiting;
      if (!next) continue;
      waiting.delete(next);
      lines.set(line, waiting);
      this.#wake(next);
    }
  }

  #wake(channel: Channel): void {
    const { turns, lines } = channel.destination;
    if (channel.line && channel.ready.size && !turns.has(channel)) {
      if (turns.size >= MAX_TURNS) {
        lines.set(channel.line, (lines.get(channel.line) ?? new Set<Channel>()).add(channel));
        return;
      }
      turns.add(channel);
    }
    if (!channel.ready.size || now() < channel.busyUntil || channel.requests >= MAX_REQUESTS) return;
    const [first] = channel.ready;
    channel.busyUntil = now() + SLOW_SECONDS;
    this.start(first!, channel);
  }

  /** Fills a request. Pass it to `finish`, even if it is empty. */
  take(channel: Channel): Request {
    const request: Request = { channel, entries: [], partitions: new Set(), messages: 0 };
    const followers: Entry[] = [];
    const ids = new Set<string>();
    let bytes = 0;
    for (const entry of candidates(request, followers, ids)) {
      bytes += Buffer.byteLength(entry.items);
      if (request.messages && (bytes > MAX_BYTES || request.messages + entry.pushes.length > this.maxMessages)) {
        channel.busyUntil = 0;
        break;
      }
      channel.ready.delete(entry);
      entry.isSent = true;
      for (const id of entry.ids) ids.add(id);
      request.entries.push(entry);
      request.messages += entry.pushes.length;
      for (const partition of entry.partitions) {
        request.partitions.add(partition);
        const next = partition.entries[++partition.sent];
        if (next) followers.push(next);
      }
    }
    channel.requests++;
    this.#wake(channel);
    return request;
  }

  finish(request: Request, outcome: Outcome): void {
    const { channel, entries, partitions } = request;
    if (Array.isArray(outcome)) {
      let end = 0;
      for (const entry of entries) {
        entry.channel = undefined;
        this.notify(entry, outcome.slice(end, (end += entry.pushes.length)));
      }
      for (const partition of partitions) partition.entries.splice(0, partition.sent);
    } else {
      this.#split(request, outcome);
    }
    channel.requests--;
    channel.busyUntil = 0;
    for (const partition of partitions) {
      partition.sent = 0;
      this.#advance(partition);
    }
    this.#wake(channel);
    this.#releaseIfIdle(channel);
  }

  /** Sends each half again, so that a call fails only for its own reasons. Queues are separated first. */
  #split({ channel, entries }: Request, error: Error): void {
    const queues = [...new Set(entries.map(({ queue }) => queue))].sort();
    const common = queues.length === 1 ? queues[0] : "";
    const [first, second] = [1, 2].map(() => new Channel(channel.destination, channel.token, common));
    entries.forEach((entry, index) => {
      entry.isSent = false;
      if (!entry.channel) {
        this.#unlink(entry);
      } else if (
        entries.length === 1 ||
        error instanceof Rerouted ||
        (concernsAll(error) && now() >= entry.resendUntil)
      ) {
        entry.channel = undefined;
        this.notify(entry, error);
      } else if (queues.length > 1) {
        entry.channel = entry.queue < queues[queues.length >> 1]! ? first : second;
      } else {
        entry.channel = 2 * index < entries.length ? first : second;
      }
    });
  }
}
