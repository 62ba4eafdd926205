/** Errors that the library throws, and errors with which a handler reports an outcome. */

import type { Directions } from "./deployment.js";
import type { Message, PushResult } from "./messages.js";

export const MAX_SECONDS = 7 * 24 * 3600;

/** Base class of the errors that the library throws. */
export class CombError extends Error {
  override name = "CombError";
  /** Set if a part of a `pushMany` was stored: the result of each message, or undefined for one that failed. */
  declare results?: (PushResult | undefined)[];
}

/** An option is invalid, or does not match the contract, the token or the daemon's certificate or version. */
export class ConfigurationError extends CombError {
  override name = "ConfigurationError";
}

/** The daemon did not respond in time. The request may have been committed. */
export class Unavailable extends CombError {
  override name = "Unavailable";
}

/** A handler that ignores its signal is about to outlive its attempt's time window. End the process to stop it. */
export class WindowLost extends CombError {
  override name = "WindowLost";
}

/** The daemon responded with an error. `code` is stable; the text is not. */
export class Rejected extends CombError {
  override name = "Rejected";
  /** @internal The most specific code of the response. */
  declare reason?: string;
  /** @internal The request is larger than a whole backlog limit or quota. */
  declare neverFits?: true;
  /** @internal The name of the quota that is used up. */
  declare quota?: string;
  /** @internal Nothing is left of that quota, so a smaller request would fail too. */
  declare isUsedUp?: true;
  /** @internal The name of the policy that has this quota. */
  declare policy?: string;
  /** @internal The body of a 421. */
  declare directions?: Directions;

  constructor(
    readonly status: number,
    readonly code: string,
    message: string,
  ) {
    super(`${message} (HTTP ${status} ${code})`);
  }
}

/** @internal Ends a task without an error. */
export class Cancelled extends Error {
  override name = "AbortError";
}

/** @internal A newer map has made the choice of shards obsolete. */
export class Rerouted extends Cancelled {}

export function hasCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof Rejected && codes.includes(error.code);
}

export function hasReason(error: unknown, reason: string): boolean {
  return error instanceof Rejected && error.reason === reason;
}

/** A copy of the error with `results`, because other calls may have failed with the same object. */
export function withResults(error: CombError, results: CombError["results"]): CombError {
  const copy = Reflect.construct(Error, [error.message], error.constructor) as CombError;
  return Object.assign(copy, error, { results, cause: error });
}

/** A failure that ends in a negative ack. */
export class Failure extends Error {
  readonly retryAfterSeconds: number | undefined;
  readonly permanent: boolean;

  constructor(reason: string, options: { retryAfterSeconds?: number; permanent?: boolean }, known: string[]) {
    super(reason);
    const given: unknown = reason;
    const isMisplaced = typeof given === "number" || given instanceof Date || given?.constructor === Object;
    const isKnown = typeof options === "object" && Object.keys(options).every((name) => known.includes(name));
    if (isMisplaced || !isKnown || typeof (options.permanent ?? false) !== "boolean")
      throw new ConfigurationError(`invalid arguments; use new ${new.target.name}(reason, { ${known.join(", ")} })`);
    this.permanent = options.permanent ?? false;
    // A missing or unparsable Retry-After header falls back to the backoff.
    const seconds = Number(options.retryAfterSeconds ?? NaN);
    this.retryAfterSeconds = Number.isNaN(seconds) ? undefined : Math.min(Math.max(0, seconds), MAX_SECONDS);
  }
}

/**
 * Thrown by an effect when it is certain that the provider did nothing.
 *
 * The effect is attempted again, or dead-lettered if the failure is `permanent`. `retryAfterSeconds` above zero
 * postpones the attempt, and does not count as a failure. `reason` is stored, so keep payload data out of it.
 */
export class NoEffect extends Failure {
  override name = "NoEffect";

  constructor(reason = "no effect", options: { retryAfterSeconds?: number; permanent?: boolean } = {}) {
    super(reason, options, ["retryAfterSeconds", "permanent"]);
  }
}

/** Thrown by a consumer to fail its message. `retryAfterSeconds` above zero uses no retry, for a day in total. */
export class Retry extends Failure {
  override name = "Retry";

  constructor(reason = "failed", options: { retryAfterSeconds?: number } = {}) {
    super(reason, options, ["retryAfterSeconds"]);
  }
}

/** Thrown by a consumer to dead-letter its message without a retry. */
export class DeadLetter extends Failure {
  override name = "DeadLetter";

  constructor(reason: string) {
    super(String(reason), { permanent: true }, ["permanent"]);
  }
}

/**
 * Thrown by a batch handler to name the first message that failed. The earlier ones are complete.
 *
 * `error` counts as if a handler of that message alone had thrown it, so it can be a `Retry` or a `DeadLetter`. The later
 * messages are delivered again without using a retry.
 */
export class MessageFailed extends Error {
  override name = "MessageFailed";
  readonly messageId: string;

  constructor(message: Message, error: unknown) {
    super("a message has failed", { cause: error });
    this.messageId = message?.id;
  }
}

export function isTransient(status: number): boolean {
  return status === 408 || status === 421 || status === 429 || status >= 500;
}
