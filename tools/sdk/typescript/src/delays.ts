/** Delayed messages, which the daemon keeps as timers until they are due. */

import { segment } from "./checks.js";
import { hasCode, hasReason, Rejected, Rerouted, Unavailable } from "./errors.js";
import { type Json } from "./json.js";
import { show } from "./log.js";
import type { Push, PushResult } from "./messages.js";
import { type KnownMap, ownerOfMessage, shardsOf } from "./shards.js";
import { askShards, oneOf } from "./spread.js";
import { type Target, type Transport } from "./transport.js";

export const TIMERS_PATH = "/api/v1/timers";
export const MAX_OPERATIONS = 256;
// The daemon rejects far shorter delays. This only prevents an overflow.
const MAX_DELAY_SECONDS = 1e12;
const AMBIGUOUS = "several partitions have a delayed message with this txn";
const ELSEWHERE = "a cancel has not withdrawn its message, which waits in another partition; name that one, or none";

export type TimerResult = {
  status: string;
  txn: string;
  messageId?: string;
  deliverAt?: string;
  payloadDiffers?: boolean | null;
};

export function isDelayed({ delaySeconds, at }: Push): boolean {
  return delaySeconds !== undefined || at !== undefined;
}

/** The fields of its timer operation, except for the data and the headers. */
export function pushOperation({ queue, partition, transactionId, delaySeconds = 0, at }: Push): Json {
  const due = at ? { at } : { delayMs: Math.ceil(Math.min(Math.max(delaySeconds, 0), MAX_DELAY_SECONDS) * 1000) };
  return { op: "push", queue, partition: partition || "Default", txn: transactionId, ...due };
}

export function delayedResult({ status, txn, messageId, deliverAt, payloadDiffers }: TimerResult): PushResult {
  return {
    messageId: messageId ?? "",
    transactionId: txn,
    offset: -1,
    duplicate: status === "duplicate",
    payloadDiffers: payloadDiffers ?? false,
    deliverAt: deliverAt ? new Date(deliverAt) : undefined,
  };
}

/** The start of the timer keys of the delayed messages with this transaction id, encoded for a URL. */
export function keyPrefix(transactionId: string): string {
  return encodeURIComponent(`push:${transactionId.replace(/[%:]/g, encodeURIComponent)}:`);
}

function ambiguous(outcome: string): Rejected {
  return new Rejected(400, "timers_bad_request", `${AMBIGUOUS}, ${outcome}; name the partition`);
}

type Delayed = { queue: string; txn: string };

async function isPending(
  transport: Transport,
  { queue, txn }: Delayed,
  target: Target & { retryFor: number; signal?: AbortSignal },
): Promise<boolean> {
  const path = `${TIMERS_PATH}/${segment(queue)}?mode=count&prefix=${keyPrefix(txn)}`;
  return (await transport.request<{ count: number }>("GET", path, null, target)).count > 0;
}

/**
 * Looks at the other shards of a queue, which the daemon's own warning about a wrong partition cannot see.
 * Returns whether all of them have responded.
 */
export async function warnIfElsewhere(
  transport: Transport,
  message: Delayed,
  asked: number[],
  signal?: AbortSignal,
): Promise<boolean> {
  const others = shardsOf(transport.deployment.map, message.queue).filter((shard) => !asked.includes(shard));
  const ask = (shard: number, signal: AbortSignal) =>
    isPending(transport, message, { retryFor: 0, route: () => shard, signal });
  const { responses } = await askShards(transport, others, ask, () => true, signal);
  if ([...responses.values()].includes(true)) transport.warnOnce(`queue ${show(message.queue)}: ${ELSEWHERE}`);
  return responses.size === others.length;
}

/** With several shards, it first reads which of them has the message. A token that may not read cancels on all. */
export async function withdraw(
  transport: Transport,
  message: { queue: string; txn: string; partition?: string },
  limits: { retryFor: number; signal?: AbortSignal },
): Promise<boolean> {
  const { queue, txn: transactionId, partition } = message;
  const select = (map: KnownMap) =>
    partition === undefined ? shardsOf(map, queue) : [ownerOfMessage(map, { queue, partition, transactionId })];
  let isInDoubt = false;
  const onDoubt = () => (isInDoubt = true);
  const body = { operations: [{ op: "withdraw", ...message }] };
  const { map } = transport.deployment;
  /** Returns the shards for which `ask` is true. An outage is an error only if there are none. */
  const find = async (shards: number[], ask: (target: Target & typeof limits) => Promise<boolean>) => {
    const { responses, errors } = await askShards(
      transport,
      shards,
      (shard, signal) =>
        ask({ ...limits, route: oneOf(select, map, shard), signal }).catch((error: unknown) => {
          if (hasCode(error, "queue_not_configured")) return false;
          throw error;
        }),
      (known) => [...known.values()].includes(true),
      limits.signal,
    );
    const found = shards.filter((shard) => responses.get(shard));
    return {
      found,
      error: found.length && transport.mayResend(errors[0]) ? undefined : (errors[0] as Error | undefined),
    };
  };
  let shards = select(map);
  if (shards.length > 1) {
    const { found, error } = await find(shards, (target) => isPending(transport, message, target));
    if (!(error instanceof Rejected && error.status === 403)) {
      if (found.length > 1) throw ambiguous("so none was cancelled");
      if (error) throw error;
      shards = found;
    }
  }
  const { found, error } = await find(shards, async (target) => {
    const sent = transport.request<{ results: [TimerResult] }>("POST", TIMERS_PATH, body, { ...target, onDoubt });
    return (await sent).results[0].status === "cancelled";
  });
  if (error instanceof Rerouted) {
    if (await withdraw(transport, message, limits)) return true;
  } else if (error) {
    if (!found.length || !hasReason(error, "ambiguous")) throw error;
    throw ambiguous(`and only that on shard ${found[0]} is known to be cancelled`);
  }
  if (isInDoubt && !found.length)
    throw new Unavailable(
      `${show(message.txn)} is not pending, but a request without a response may have cancelled it`,
    );
  if (partition !== undefined && !found.length && !error)
    await warnIfElsewhere(transport, message, shards, limits.signal);
  return found.length > 0;
}
