/** Requests that involve several shards: creating a spread queue, registering a group, and searching. */

import { segment } from "./checks.js";
import { Rejected, Rerouted, Unavailable } from "./errors.js";
import { type Json } from "./json.js";
import { show } from "./log.js";
import { type KnownMap, shardsOf } from "./shards.js";
import { onAbort, sharedController } from "./time.js";
import type { Limits, Target, Transport } from "./transport.js";

/** A shard that takes longer is skipped, if the others can proceed without it. */
const SKIP_SECONDS = 5;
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

/** Posts to each URL of a shard at most once. Returns undefined if the shard is unavailable. */
async function ask<T>(transport: Transport, shard: number, path: string, body: Json, queues?: string[]) {
  const signal = AbortSignal.timeout(SKIP_SECONDS * 1000);
  try {
    return await transport.request<T>("POST", path, body, { retryFor: 0, route: () => shard, queues, signal });
  } catch (error) {
    if (error !== signal.reason && !transport.mayResend(error)) throw error;
    transport.warn(error === signal.reason ? new Error(`shard ${shard} does not respond`) : error);
    return undefined;
  }
}

/** Configures a spread queue on the shards that lack it, with the options that another one has. */
export async function createQueue(transport: Transport, queue: string): Promise<void> {
  type Preview = { exists: boolean; own: Json };
  const shards = shardsOf(transport.deployment.map, queue);
  const previews = await Promise.all(
    shards.map((shard) => ask<Preview>(transport, shard, "/api/v1/configure/preview", { queue })),
  );
  const own = previews.find((preview) => preview?.exists)?.own;
  // `own` always has a retry delay, and setting one enforces it.
  const options = own && { retryDelayEnforced: false, ...own };
  const configure = (shard: number) => ask(transport, shard, "/api/v1/configure", { queue, options });
  // Everybody configures the first shard first, so while it is down, it may have options that the others lack.
  const first = shards[0]!;
  const hasFirst = previews[0] && (previews[0].exists || (await configure(first)));
  if (!hasFirst && !options) throw new Unavailable(`cannot create ${show(queue)} while shard ${first} is unavailable`);
  await Promise.all(shards.filter((_, index) => index > 0 && previews[index]?.exists === false).map(configure));
}

export function registerPath(queue: string, group: string): string {
  return `/api/v1/consumer-groups/${segment(group)}/queues/${segment(queue)}/register`;
}

/** Registers a group on the reachable shards with one start, which the others must get before their first pop. */
export async function agreeOnStart(transport: Transport, queue: string, group: string, wanted: string) {
  const shards = shardsOf(transport.deployment.map, queue);
  const register = (shard: number, start?: string) =>
    ask<{ start: string | null }>(transport, shard, registerPath(queue, group), { start }, [queue]);
  const stored = await Promise.all(shards.map((shard) => register(shard)));
  const time = (start: string) => (start === "all" ? 0 : Date.parse(start));
  const first = shards[stored.findIndex(Boolean)];
  const [earliest] = stored.flatMap((each) => each?.start ?? []).sort((a, b) => time(a) - time(b));
  const start = earliest ?? (first === undefined ? undefined : (await register(first, wanted))?.start);
  if (!start) throw new Unavailable(`cannot register the group ${show(group)}: no shard of ${show(queue)} is ready`);
  await Promise.all(shards.filter((_, index) => stored[index]?.start === null).map((shard) => register(shard, start)));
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
