/** Push, consume and run effects with recorded evidence on the Comb queue daemon. See docs/libraries/TYPESCRIPT.md. */

export type { Claim } from "./claim.js";
export { type Abortable, Client, type ClientOptions, type PopOptions, type PushOptions } from "./client.js";
export {
  CombError,
  ConfigurationError,
  DeadLetter,
  MessageFailed,
  NoEffect,
  Rejected,
  Retry,
  Unavailable,
  WindowLost,
} from "./errors.js";
export type { Logger } from "./log.js";
export type {
  AckResult,
  AckStatus,
  Message,
  MessageHeaders,
  Operation,
  Push,
  PushResult,
  ResultId,
} from "./messages.js";
export type { BatchConsumerOptions, Call, ConsumerOptions, EffectOptions } from "./options.js";
export type { ScheduleOptions } from "./recurring.js";
export { type RunOptions, Worker, type WorkerOptions } from "./worker.js";
