/** What the worker and its renewal thread tell each other. Times are those of `now`. */

import type { Credentials } from "../connections.js";
import type { Knowledge } from "../deployment.js";
import type { Json } from "../json.js";
import type { Step } from "../messages.js";

/** The time that a function may run after its cancellation. */
export const STUCK_SECONDS = 10;
/** The time that the application then has to end the process by itself. */
export const EXIT_SECONDS = 5;
/** The daemon lets a permit or an attempt wait this long for the rate limit, which adds to `trySeconds`. */
export const RATE_LIMIT_SECONDS = 1.1;

/** Indexes into `Setup.shared`: a counter that the event loop advances, and the latest timeout of a running function. */
export const [PULSE, DEADLINE] = [0, 1];

export interface Setup {
  urls: string[];
  credentials: Credentials;
  /** A function stays on the worker's thread, which passes its results on. */
  token: { file: string } | "passed" | undefined;
  mayExit: boolean;
  shared: Float64Array;
  mailbox: SharedArrayBuffer;
}

export interface LeaseTerms {
  id: string;
  queue: string;
  shard: number;
  seconds: number;
  /** The earliest time at which the daemon may have granted it. */
  since: number;
  /** The path for acks. */
  path: string;
  /** It is under a contract, where an expired lease is never accepted. */
  reserve: boolean;
}

/** A `cumulative` ack completes the earlier messages of its batch too, so it replaces their acks. */
export type WorkKind = "step" | "ack" | "cumulative";

/** Finished work has a number, which grows. Batches are numbered too. */
export type Order =
  | [kind: "keep", lease: LeaseTerms]
  | [kind: "drop", lease: string]
  | [kind: "step" | "ack", lease: string, batch: number, number: number, work: Json]
  | [kind: "cumulative", lease: string, batch: number, number: number, partitionId: unknown, transactionId: unknown]
  | [kind: "heartbeat", lease: string, batch: number, step: Step]
  | [kind: "forget", lease: string, batch: number, onlySteps: boolean]
  | [kind: "token", token: string]
  | [kind: "deployment", knowledge: Knowledge];

export type Notice =
  | [kind: "ready" | "token"]
  | [kind: "renewed", lease: string, validUntil: number]
  | [kind: "lost", lease: string, reason: string]
  | [kind: "sent", lease: string, batch: number, upTo: number]
  | [kind: "warning" | "blocked", text: string];

/** The time for one try of a request that protects a lease. */
export function trySeconds(leaseSeconds: number): number {
  return Math.max(1, leaseSeconds / 6);
}
