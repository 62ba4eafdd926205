/** Delayed messages, which the daemon keeps as timers until they are due. */

import { hasCode, Rejected, Unavailable } from "./errors.js";
import { type Json } from "./json.js";
import { show } from "./log.js";
import type { Push, PushResult } from "./messages.js";
import { type KnownMap, ownerOfMessage, shardsOf } from "./shards.js";
import { search } from "./spread.js";
import { type Transport } from "./transport.js";

export const TIMERS_PATH = "/api/v1/timers";
export const MAX_OPERATIONS = 256;
// The daemon rejects far shorter delays. This only prevents an overflow.
const MAX_DELAY_SECONDS = 1e12;

export type TimerResult = { status: string; txn: string; messageId?: string; deliverAt?: string };

export function isDelayed({ delaySeconds, at }: Push): boolean {
  return delaySeconds !== undefined || at !== undefined;
}

/** The fields of its timer operation, except for the data and the headers. */
export function pushOperation({ queue, partition, transactionId, delaySeconds = 0, at }: Push): Json {
  const due = at ? { at } : { delayMs: Math.ceil(Math.min(Math.max(delaySeconds, 0), MAX_DELAY_SECONDS) * 1000) };
  return { op: "push", queue, partition: partition || "Default", txn: transactionId, ...due };
}

export function delayedResult({ status, txn, messageId, deliverAt }: TimerResult): PushResult {
  return {
    messageId: messageId ?? "",
    transactionId: txn,
    offset: -1,
    duplicate: status === "duplicate",
    payloadDiffers: false,
    deliverAt: deliverAt ? new Date(deliverAt) : undefined,
  };
}

/** Recognizes a daemon without delays, and sets the code, which this route sends at the start of the text. */
export function explain(error: unknown): never {
  if (!(error instanceof Rejected)) throw error;
  // An older daemon checks the timerKey, which these operations lack, before it checks their kind.
  if (error.code === "no_such_route" || error.message.startsWith("timers_bad_request: timerKey must have"))
    throw new Rejected(error.status, "delays_unsupported", "the daemon does not support delayed messages; upgrade it");
  const [, code, detail] = /^(\w+): (.+) \(HTTP \d+ error\)$/s.exec(error.message) ?? [];
  throw code && detail ? new Rejected(error.status, code, detail) : error;
}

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
  const cancelled = await search(transport, select, limits.signal, (target) =>
    transport.request<{ results: [TimerResult] }>("POST", TIMERS_PATH, body, { ...limits, ...target, onDoubt }).then(
      ({ results }) => results[0].status === "cancelled" || undefined,
      (error: unknown) => (hasCode(error, "queue_not_configured") ? undefined : explain(error)),
    ),
  );
  if (isInDoubt && !cancelled)
    throw new Unavailable(
      `${show(message.txn)} is not pending, but a request without a response may have cancelled it`,
    );
  return cancelled ?? false;
}
