/** The contract in force, and an effect's settings under it. */

import { randomUUID } from "node:crypto";
import { truncate } from "./log.js";
import { type Operation, resultText, type Step } from "./messages.js";
import { secondsBetween } from "./time.js";

export type Contract = {
  attempt: string;
  providerDedupSeconds: number;
  retryWithinProviderWindow?: boolean;
  indeterminate: { owner: string };
  lease: { requireProgress: boolean };
  privacy: { maxValueBytes: number };
  terminal: { afterAttempts: number };
};

export type Evidence = { resultId: string; source?: string };

/** The daemon's response to the registration of an effect. */
export interface Agreement {
  contract: Contract;
  graceMs: number;
  attemptSeconds: number;
  mayReconcile: boolean;
  unusableResultPattern: string;
}

export class Terms {
  readonly contract: Contract;
  readonly grace: number;
  /** The time from an attempt to `callBefore` that this worker needs, whatever becomes of the contract. */
  readonly attemptSeconds: number;
  readonly mayReconcile: boolean;
  readonly lookupId: string;
  readonly #unusable: RegExp;

  constructor(
    agreement: Agreement,
    readonly timeout: number,
    private readonly source?: string,
  ) {
    this.contract = agreement.contract;
    this.grace = agreement.graceMs / 1000;
    this.attemptSeconds = agreement.attemptSeconds;
    this.mayReconcile = agreement.mayReconcile;
    this.#unusable = new RegExp(agreement.unusableResultPattern, "i");
    this.lookupId = this.fit(randomUUID());
  }

  /** The fields that record a result. Throws for a value that the ledger would reject. */
  evidence(result: unknown): Evidence {
    const resultId = resultText(result);
    const limit = this.contract.privacy.maxValueBytes;
    if (Buffer.byteLength(resultId) > limit)
      throw new RangeError(`the result id must have 1 to ${limit} bytes (privacy.maxValueBytes)`);
    if (this.#unusable.test(resultId))
      throw new TypeError("the result is a status, a placeholder or a document; return the provider's id");
    return { resultId, source: this.source };
  }

  fit(text: string): string {
    return truncate(text, this.contract.privacy.maxValueBytes);
  }

  /** Claims the lookup for `seconds`, and extends the latest attempt's window to `attemptSeconds`. */
  lookupStep(operation: Operation, seconds: number, attemptSeconds = this.attemptSeconds): Step {
    return { operationId: operation.id, step: "lookup", lookupId: this.lookupId, seconds, attemptSeconds };
  }

  /**
   * How long a call may run so that it ends `grace` before `callBefore`. Undefined if it is too late to start.
   *
   * `elapsed` counts from before the attempt was first sent. No time is compared between two hosts.
   */
  callTimeout({ attempt }: Operation, elapsed: number): number | undefined {
    if (!attempt?.callBefore) return undefined;
    const remaining = secondsBetween(attempt.openedAt, attempt.callBefore) - this.grace - elapsed;
    return remaining > this.timeout / 2 ? Math.min(remaining, this.timeout) : undefined;
  }

  /** The time to wait if an attempt was declared absent sooner than this worker would have done. */
  remainingGrace({ history = [], attempt, reservedAt }: Operation): number {
    const absent = "reconciled_did_not_happen";
    const last = history.findLast(({ event }) => event === "attempted" || event === absent);
    if (last?.event !== absent || !attempt || !reservedAt) return 0;
    const age = secondsBetween(attempt.openedAt, reservedAt);
    return age < 0 ? 0 : Math.max(0, this.timeout + this.grace - age);
  }
}
