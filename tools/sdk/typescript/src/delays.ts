/** Delayed messages, which the daemon keeps as timers until they are due. */

import { Rejected, Unavailable } from "./errors.js";
import { type Json } from "./json.js";
import { show } from "./log.js";
import type { Push, PushResult } from "./messages.js";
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
  let isInDoubt = false;
  const body = { operations: [{ op: "withdraw", ...message }] };
  const { results } = await transport
    .request<{ results: [TimerResult] }>("POST", TIMERS_PATH, body, { ...limits, onDoubt: () => (isInDoubt = true) })
    .catch(explain);
  const cancelled = results[0].status === "cancelled";
  if (isInDoubt && !cancelled)
    throw new Unavailable(
      `${show(message.txn)} is not pending, but a request without a response may have cancelled it`,
    );
  return cancelled;
}
