/** Messages, operations and the results of requests. */

import { type Json } from "./json.js";
import { truncate } from "./log.js";

/** The group that the daemon reports for a consumer without one. */
export const DEFAULT_GROUP = "__QUEUE_MODE__";

export const STEPS_PATH = "/api/v1/operations/batch";

export type MessageHeaders = Readonly<Record<string, string>>;
export type AckStatus = "completed" | "failed" | "retry" | "dlq";
/** The provider's id of an effect. A number must be a safe integer. */
export type ResultId = string | number | bigint;

/** A message to store. */
export interface Push {
  queue: string;
  data: unknown;
  /** Messages of one partition are handled in order, one at a time. */
  partition?: string;
  /** Identifies the message for deduplication and as an operation. Each call generates one by default. */
  transactionId?: string;
  headers?: MessageHeaders;
  /** The time after which the daemon appends the message to its queue, unless `cancel` removes it. */
  delaySeconds?: number;
  /** Like `delaySeconds`, as a point in time on the daemon's clock. */
  at?: Date;
}

export interface PushResult {
  messageId: string;
  transactionId: string;
  /** The position in its partition, or -1 for a delayed message and its duplicates. */
  offset: number;
  /** Always set. For a delayed message it is the requested partition, before `autoPartitions` applies. */
  partition?: string;
  /** When a delayed message is due. A duplicate may have no such time. */
  deliverAt?: Date;
  /** The partition already had this transaction id, so nothing was stored. */
  duplicate: boolean;
  /** False in a result, because a push throws if the original has different data. */
  payloadDiffers: boolean;
}

export interface AckResult {
  success: boolean;
  error: string | null;
}

/** The ledger's record of an effect. docs/PROTOCOL.md lists all fields; a delivered message has only some. */
export interface Operation {
  id: string;
  providerKey: string;
  state: string;
  fence: number;
  ownerToken?: string;
  verdict?: string;
  reason?: string;
  handoff?: string;
  attempts?: number;
  attempt?: { id: string; openedAt: string; callBefore?: string };
  evidence?: { resultId?: string; source?: string };
  anomalies?: { resultId?: string }[];
  history?: { event: string; reason?: string }[];
  reservedAt?: string;
  effectAt?: string;
  lookupUntil?: string;
  /** It waits for an operator after a restore. */
  held?: boolean;
  /** The daemon was restored, so the effect may exist although the record does not show it. */
  lookupFirst?: { secondsSinceRestore: number };
  [field: string]: unknown;
}

/** A delivered message. */
export interface Message<T = unknown> {
  readonly data: T;
  readonly headers: MessageHeaders;
  readonly id: string;
  /** The id that the message was pushed with, even after a replay. */
  readonly transactionId: string;
  /** The `transactionId` of its ack, which is `dlq:…` after a replay. */
  readonly ackId?: string;
  readonly queue: string;
  readonly partition: string;
  readonly partitionId: string;
  readonly offset: number;
  readonly group: string;
  readonly leaseId: string;
  readonly deliveryAttempt: number;
  /** Set if the consumer group has a contract. */
  readonly operation?: Operation;
}

export type Pop = {
  messages: (Omit<Message, "headers"> & {
    headers?: MessageHeaders;
    consumerGroup: string;
    originalTransactionId?: string;
  })[];
} | null;
export type Page = { operations: Operation[]; next: string | null };
export type Step = Json & { operationId: string; step: string };
export type StepResult =
  { success: true; operation: Operation } | { success: false; code: string; error: string; operation?: Operation };

/** The response to an ack-and-pop. */
export interface Report {
  steps: StepResult[];
  acks: (AckResult & { transactionId: string; leaseReleased?: boolean })[];
  pop: Pop;
  popError?: { status: number; code: string; error: string };
  alone?: boolean;
  expired?: boolean;
  limited?: boolean;
  /** The JSON of this response, which `Intake.pop` adds. */
  text?: string;
}

export function parseMessages(pop: Pop | undefined, queue: string): Message[] {
  // A copy of each message would cost as much as parsing it.
  return (pop?.messages ?? []).map((delivered) => {
    const message: { -readonly [Key in keyof Message]?: Message[Key] } = delivered;
    message.ackId = delivered.transactionId;
    message.transactionId = delivered.originalTransactionId ?? delivered.transactionId;
    message.queue = queue;
    message.group = delivered.consumerGroup;
    message.headers ??= {};
    return message as Message;
  });
}

export function query(parameters: Record<string, string | number | boolean | undefined>): string {
  return Object.entries(parameters)
    .flatMap(([name, value]) => (value === undefined ? [] : `${name}=${encodeURIComponent(value)}`))
    .join("&");
}

export function allSucceeded(results: { success: boolean }[]): boolean {
  return results.every(({ success }) => success);
}

export function ackItem(message: Message, status: AckStatus, error?: string, delay?: number): Json {
  const { ackId, transactionId, partitionId, leaseId } = message;
  return {
    transactionId: ackId ?? transactionId,
    partitionId,
    leaseId,
    status,
    error: error && truncate(error, 4096),
    retryAfterMs: delay && Math.max(1, Math.round(delay * 1000)),
  };
}

/** An owner makes one attempt, and every owner has a new fence. */
export function attemptId(operation: Operation): string {
  return `fence-${operation.fence}`;
}

export function ownerStep(operation: Operation, step: string, fields: Json = {}): Step {
  return { step, operationId: operation.id, ownerToken: operation.ownerToken, fence: operation.fence, ...fields };
}

/** Throws for a value whose type cannot be that of an id. */
export function resultText(result: unknown): string {
  const isText = typeof result === "string" && !/\p{Cs}/u.test(result);
  if (isText || typeof result === "bigint" || Number.isSafeInteger(result)) return String(result);
  throw new TypeError(`the result has the type ${typeof result}; return the provider's id as a string`);
}
