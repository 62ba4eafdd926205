/** The steps of a relay that takes over handed-off work. */

import type { Abortable, Client } from "./client.js";
import { type Json } from "./json.js";
import { attemptId, type Operation, type ResultId, resultText } from "./messages.js";

/** Ownership of an operation, from `Client.claim`. Each step returns the updated operation or throws `Rejected`. */
export class Claim {
  /** What the handler returned when it handed the work off. */
  readonly reference: string | undefined;

  constructor(
    private readonly client: Client,
    readonly operation: Operation,
  ) {
    this.reference = operation.handoff;
  }

  /** Announces this claim's one call. Make it only after this has succeeded. */
  attempt(options?: Abortable): Promise<Operation> {
    return this.#take("attempt", { attemptId: attemptId(this.operation) }, options);
  }

  /** Records that the effect happened. */
  async confirm(resultId: ResultId, { source, ...options }: Abortable & { source?: string } = {}): Promise<Operation> {
    return this.#take("confirm", { resultId: resultText(resultId), source }, options);
  }

  /** Records that the attempt certainly had no effect. */
  deny(reason: string, options?: Abortable): Promise<Operation> {
    return this.#take("deny", { attemptId: attemptId(this.operation), reason }, options);
  }

  /** Records that the attempt may have had an effect. */
  unknown(reason: string, options?: Abortable): Promise<Operation> {
    return this.#take("unknown", { attemptId: attemptId(this.operation), reason }, options);
  }

  #take(step: string, fields: Json, options?: Abortable): Promise<Operation> {
    const { id, ownerToken, fence } = this.operation;
    return this.client.step(id, step, { ownerToken, fence, ...fields }, options);
  }
}
