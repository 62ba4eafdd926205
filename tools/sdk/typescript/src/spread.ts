/** Requests that involve several shards: creating a spread queue, registering a group, and searching. */

import { segment } from "./checks.js";
import { Rejected, Rerouted, Unavailable } from "./errors.js";
import { type Json } from "./json.js";
import { show } from "./log.js";
import { type KnownMap, shardsOf } from "./shards.js";
import { Latch, now, onAbort, sharedController } from "./time.js";
import type { Limits, Target, Transport } from "./transport.js";

/** A shard that takes longer counts as down while a queue or a group is set up. */
const SETUP_SECONDS = 5;
/** The interval at which a call checks whether it can skip the shards that have not responded. */
const CHECK_SECONDS = 0.05;
/** After one shard has the result of a search, the requests to the others may finish for this long. */
const LINGER_SECONDS = 1;

/** Addresses one of the shards that `select` names. A request throws `Rerouted` if a newer map names others. */
export function oneOf(select: (map: KnownMap) => number[], known: KnownMap, shard: number): Target["route"] {
  const shards = select(known).join();
  return (map) => {
    if (map !== known && select(map).join() !== shards) throw new Rerouted();
    return shard;
  };
}

export function skip(transport: Transport, shard: number): Unavailable {
  const error = new Unavailable(`shard ${shard}: no response in time`);
  transport.deployment.failing.add(shard);
  transport.warn(error);
  return error;
}

/**
 * Asks shards concurrently. Returns the responses by shard, and the errors, of which a final one comes first.
 *
 * Slow and failing shards are skipped only if the responses so far are enough, or one is a final rejection. Otherwise
 * the call depends on them, and they get their full time.
 */
export async function askShards<T>(
  transport: Transport,
  shards: number[],
  ask: (shard: number, signal: AbortSignal) => Promise<T>,
  isEnough: (responses: Map<number, T>) => boolean,
  signal?: AbortSignal,
): Promise<{ responses: Map<number, T>; errors: unknown[] }> {
  const [responses, pending, rest, started] = [new Map<number, T>(), new Set(shards), sharedController(), now()];
  const [final, outages, ended] = [[] as unknown[], [] as unknown[], new Latch()];
  for (const shard of shards) {
    void ask(shard, rest.signal)
      .then(
        (response) => responses.set(shard, response),
        (error: unknown) => (transport.mayResend(error) ? outages : final).push(error),
      )
      .then(() => pending.delete(shard) && !pending.size && ended.set());
  }
  try {
    while (pending.size && !(await ended.wait(CHECK_SECONDS, signal))) {
      const isOverdue = (shard: number) => now() >= started + transport.deployment.skipAfter(shard);
      if ((final.length || isEnough(responses)) && [...pending].every(isOverdue)) break;
    }
    const skipped = [...pending].map((shard) => skip(transport, shard));
    return { responses: new Map(responses), errors: [...final, ...outages, ...skipped] };
  } finally {
    if (pending.size) rest.abort();
  }
}

/** Posts to each URL of these shards at most once. The result is undefined for a shard that is unavailable. */
async function post<T>(
  transport: Transport,
  shards: number[],
  { path, body, queues }: { path: string; body: Json; queues?: string[] },
  isEnough: (responses: Map<number, T>) => boolean,
): Promise<(T | undefined)[]> {
  const deadline = now() + SETUP_SECONDS;
  const { responses, errors } = await askShards(
    transport,
    shards,
    (shard, signal) => transport.request<T>("POST", path, body, { retryFor: 0, route: () => shard, queues, signal }),
    (known) => isEnough(known) || now() >= deadline,
  );
  for (const error of errors) {
    if (!transport.mayResend(error)) throw error;
    transport.warn(error);
  }
  return shards.map((shard) => responses.get(shard));
}

/** Configures a spread queue on `shard` and the others that lack it, with the options that another one has. */
export async function createQueue(transport: Transport, queue: string, shard: number): Promise<void> {
  type Preview = { exists: boolean; own: Json };
  const shards = shardsOf(transport.deployment.map, queue);
  const first = shards[0]!;
  const previews = await post<Preview>(
    transport,
    shards,
    { path: "/api/v1/configure/preview", body: { queue } },
    (known) =>
      (known.has(shard) || !shards.includes(shard)) &&
      (known.has(first) || [...known.values()].some(({ exists }) => exists)),
  );
  const own = previews.find((preview) => preview?.exists)?.own;
  // `own` always has a retry delay, and setting one enforces it.
  const options = own && { retryDelayEnforced: false, ...own };
  const configure = (lacking: number[], needed: number) =>
    post(
      transport,
      lacking,
      { path: "/api/v1/configure", body: { queue, options } },
      (known) => known.has(needed) || !lacking.includes(needed),
    );
  // Everybody configures the first shard first, so while it is down, it may have options that the others lack.
  const hasFirst = previews[0] && (previews[0].exists || (await configure([first], first))[0]);
  if (!hasFirst && !options) throw new Unavailable(`cannot create ${show(queue)} while shard ${first} is unavailable`);
  const lacking = shards.filter((_, index) => index > 0 && previews[index]?.exists === false);
  await configure(lacking, shard);
}

export function registerPath(queue: string, group: string): string {
  return `/api/v1/consumer-groups/${segment(group)}/queues/${segment(queue)}/register`;
}

/** Registers a group on the reachable shards with one start, which the others must get before their first pop. */
export async function agreeOnStart(transport: Transport, queue: string, group: string, wanted?: string, worker?: Json) {
  const shards = shardsOf(transport.deployment.map, queue);
  const register = (to: number[], start?: string, dryRun?: boolean) =>
    post<{ start: string | null; startRequired?: string | null }>(
      transport,
      to,
      { path: registerPath(queue, group), body: { start, dryRun, worker }, queues: [queue] },
      (known) => known.size > 0,
    );
  const stored = await (worker ? register(shards, wanted, true) : register(shards));
  const time = (start: string) => (start === "all" ? 0 : Date.parse(start));
  const first = shards[stored.findIndex(Boolean)];
  const [earliest] = stored.flatMap((each) => each?.start ?? []).sort((a, b) => time(a) - time(b));
  const obstacle = stored.find((each) => each?.startRequired)?.startRequired;
  if (obstacle && !earliest) throw new Rejected(409, "start_required", obstacle);
  const start = earliest ?? (first === undefined ? undefined : (await register([first], wanted))[0]?.start);
  if (!start) throw new Unavailable(`cannot register the group ${show(group)}: no shard of ${show(queue)} is ready`);
  const lacking = shards.filter((_, index) => stored[index]?.start === null);
  await register(lacking, start);
  return start;
}

/**
 * Sends a request to the shards that `select` names, and returns the first result that is not undefined.
 *
 * An unavailable shard may have the result, so its error is thrown unless another one has it.
 */
export async function search<T>(
  transport: Transport,
  select: (map: KnownMap) => number[],
  signal: AbortSignal | undefined,
  send: (limits: Omit<Limits, "retryFor">) => Promise<T | undefined>,
): Promise<T | undefined> {
  for (;;) {
    const { map } = transport.deployment;
    const others = sharedController();
    const unlisten = onAbort(signal, (reason) => others.abort(reason));
    const results = select(map).map((shard) => send({ route: oneOf(select, map, shard), signal: others.signal }));
    try {
      return await new Promise((resolve, reject) => {
        const isFinal = (error: Error) => error instanceof Rejected && !transport.mayResend(error);
        const ended = results.map((result) =>
          result.then(
            (found) => found !== undefined && resolve(found),
            (error: Error) => isFinal(error) && reject(error),
          ),
        );
        Promise.all(ended)
          .then(() => Promise.all(results))
          .then(() => resolve(undefined), reject);
      });
    } catch (error) {
      if (!(error instanceof Rerouted)) throw error;
    } finally {
      unlisten();
      if (results.length > 1) setTimeout(() => others.abort(), LINGER_SECONDS * 1000).unref();
    }
  }
}
