/** At-least-once consumption without a contract. */

import { RunningCall } from "./calls.js";
import { ConfigurationError, Failure, Retry } from "./errors.js";
import { type Batch } from "./lease.js";
import { show, textOf, typeOf } from "./log.js";
import { type Message } from "./messages.js";
import { type ConsumerOptions, DEFAULT_CONSUMER_SECONDS } from "./options.js";
import { rethrowInterruption } from "./session.js";
import { type Source, Subscription } from "./subscription.js";
import { now } from "./time.js";

const MAX_REMEMBERED = 10_000;
/** After this time, a redelivery is more likely to come from a seek than from a lost lease. */
const REMEMBER_SECONDS = 60;

export class Consumer extends Subscription<ConsumerOptions> {
  /** The completed messages without an accepted ack, with the time until which they need not run again. */
  readonly #unacknowledged = new Map<string, number>();

  constructor(source: Source, options: ConsumerOptions) {
    super(source, options, false);
  }

  override reported(batch: Batch, isAccepted: boolean): void {
    for (const id of batch.done) {
      if (isAccepted || batch.crashed) this.#unacknowledged.delete(id);
      else this.#remember(id, now() + REMEMBER_SECONDS);
    }
  }

  #remember(id: string, until: number): void {
    const known = this.#unacknowledged.set(id, until);
    if (known.size > MAX_REMEMBERED) known.delete(known.keys().next().value!);
  }

  protected async handle(batch: Batch, message: Message): Promise<boolean> {
    const isFinished = now() < (this.#unacknowledged.get(message.id) ?? 0);
    if (!isFinished && !(await this.#call(batch, message))) return false;
    this.#remember(message.id, Infinity);
    batch.done.add(message.id);
    return true;
  }

  async #call(batch: Batch, message: Message): Promise<boolean> {
    const { session, options } = this;
    if (message.operation) {
      await session.request("POST", this.path, { releaseLease: message.leaseId, pop: false });
      throw new ConfigurationError(`the group ${show(message.group)} has a contract; use worker.effect for it`);
    }
    const decoded = this.decodeOrDeadLetter(batch, message);
    if (!decoded) return false;
    if (!(await this.mayStart(batch))) {
      batch.handBack(message);
      return false;
    }
    const call = new RunningCall(session, message, options.timeoutSeconds ?? DEFAULT_CONSUMER_SECONDS, "handler");
    try {
      await call.deliver("process", () => options.handler(decoded, call));
      return true;
    } catch (error) {
      rethrowInterruption(error, session);
      const failure = error instanceof Failure ? error : new Retry(`${typeOf(error)}: ${textOf(error)}`);
      const ack = this.nack(message, failure);
      if (failure.retryAfterSeconds && !failure.permanent) ack.postpone = true;
      session.log[failure === error ? "warn" : "error"](call.failure(error));
      batch.acks.push(ack);
      return false;
    }
  }
}
