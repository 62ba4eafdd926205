/** At-least-once consumption without a contract. */

import { Overdue, RunningCall } from "./calls.js";
import { ConfigurationError, Failure, MessageFailed, Retry } from "./errors.js";
import { type Batch } from "./lease.js";
import { show, textOf, typeOf } from "./log.js";
import { type Message } from "./messages.js";
import {
  type BatchConsumerOptions,
  type ConsumerOptions,
  DEFAULT_CONSUMER_SECONDS,
  type SubscriptionOptions,
} from "./options.js";
import { Interrupted, rethrowInterruption } from "./session.js";
import { type Source, Subscription } from "./subscription.js";
import { now } from "./time.js";

const MAX_REMEMBERED = 10_000;
/** After this time, a redelivery is more likely to come from a seek than from a lost lease. */
const REMEMBER_SECONDS = 60;

abstract class Consumer<Options extends SubscriptionOptions> extends Subscription<Options> {
  /** The completed messages without an accepted ack, with the time until which they need not run again. */
  readonly #unacknowledged = new Map<string, number>();
  /** By partition, the batch with completed messages that are not reported. They are listed only if they can return. */
  readonly #unreported = new Map<string, Batch>();
  /** By partition, the id of the last message that made a call fail without being named. */
  protected readonly culprits = new Map<string, string>();

  constructor(source: Source, options: Options) {
    super(source, options, false);
  }

  /** The decoded messages for the next call, beginning with `first`. */
  protected abstract select(batch: Batch, first: Message): Message[];
  protected abstract callHandler(messages: Message[], call: RunningCall): unknown;

  override reported(batch: Batch, isAccepted: boolean): void {
    const { partitionId } = batch.messages[0]!;
    if (this.#unreported.get(partitionId) === batch) this.#unreported.delete(partitionId);
    const known = this.#unacknowledged;
    if (!isAccepted && !batch.crashed) this.#remember(batch, now() + REMEMBER_SECONDS);
    else if (known.size) for (const { id } of batch.unreported) known.delete(id);
    batch.reported = batch.completed;
  }

  #remember(batch: Batch, until: number): void {
    const known = this.#unacknowledged;
    for (const { id } of batch.unreported)
      if (known.set(id, until).size > MAX_REMEMBERED) known.delete(known.keys().next().value!);
  }

  protected isFinished({ id }: Message): boolean {
    const until = this.#unacknowledged.size && this.#unacknowledged.get(id);
    return !!until && now() < until;
  }

  #complete(batch: Batch, count: number): true {
    this.#unreported.set(batch.messages[0]!.partitionId, batch);
    batch.complete(count);
    return true;
  }

  protected async handle(batch: Batch, message: Message): Promise<boolean> {
    const { session, options } = this;
    const earlier = this.#unreported.get(message.partitionId);
    if (earlier && earlier !== batch) this.#remember(earlier, Infinity);
    if (this.isFinished(message)) return this.#complete(batch, 1);
    if (message.operation) {
      await session.request("POST", this.path, { releaseLease: message.leaseId, pop: false });
      throw new ConfigurationError(`the group ${show(message.group)} has a contract; use worker.effect for it`);
    }
    const decoded = this.decodeOrDeadLetter(batch, message);
    if (!decoded) return false;
    if (!batch.lease.isPermitted && !(await this.mayStart(batch))) {
      batch.handBack(message);
      return false;
    }
    const messages = this.select(batch, decoded);
    // The handler may change its list.
    const originals = batch.messages.slice(batch.completed, batch.completed + messages.length);
    const call = new RunningCall(session, message, options.timeoutSeconds ?? DEFAULT_CONSUMER_SECONDS, "handler");
    call.list = originals;
    try {
      await call.deliver("process", () => this.callHandler(messages, call));
    } catch (error) {
      rethrowInterruption(error, session);
      return this.#fail(batch, originals, call, error);
    }
    return this.#complete(batch, originals.length);
  }

  /** Charges a failure to a message that is named or was alone. Otherwise it returns true, and they run again singly. */
  #fail(batch: Batch, messages: Message[], call: RunningCall, thrown: unknown): boolean {
    const { log } = this.session;
    const named = thrown instanceof MessageFailed ? messages.findIndex(({ id }) => id === thrown.messageId) : -1;
    if (named < 0 && messages.length > 1) {
      // The call is stuck, which ends the worker. The lease expires as in a crash, so the next one separates the messages.
      if (thrown instanceof Overdue) throw new Interrupted(true);
      log.warn(call.failure(thrown, `, and gets its ${messages.length} messages again one at a time`));
      batch.separate(messages.length);
      return true;
    }
    if (named < 0 && this.culprits.set(call.message.partitionId, call.message.id).size > MAX_REMEMBERED)
      this.culprits.delete(this.culprits.keys().next().value!);
    const [message, error] = named < 0 ? [call.message, thrown] : [messages[named]!, (thrown as MessageFailed).cause];
    const failure = error instanceof Failure ? error : new Retry(`${typeOf(error)}: ${textOf(error)}`);
    const ack = this.nack(message, failure);
    if (failure.retryAfterSeconds && !failure.permanent) ack.postpone = true;
    log[failure === error ? "warn" : "error"](call.failure(error, "", message));
    if (named > 0) this.#complete(batch, named);
    batch.acks.push(ack);
    return false;
  }
}

export class MessageConsumer extends Consumer<ConsumerOptions> {
  protected select(_batch: Batch, first: Message): Message[] {
    return [first];
  }

  protected callHandler(messages: Message[], call: RunningCall): unknown {
    return this.options.handler(messages[0]!, call);
  }
}

export class BatchConsumer extends Consumer<BatchConsumerOptions> {
  protected select(batch: Batch, first: Message): Message[] {
    const { lease, completed } = batch;
    const messages = [first];
    // A list with it would fail again.
    if (this.culprits.get(first.partitionId) === first.id) return messages;
    // Under a rate limit, a permit is for one message.
    if (lease.suspicion || !lease.permittedUntil || completed < batch.singlyUntil) return messages;
    try {
      for (const message of batch.messages.slice(completed + 1)) {
        if (this.isFinished(message)) break;
        messages.push(this.decode(message));
      }
    } catch (error) {
      // The list ends before an invalid payload, which is dead-lettered in its turn.
      rethrowInterruption(error, this.session);
    }
    return messages;
  }

  protected callHandler(messages: Message[], call: RunningCall): unknown {
    return this.options.handler(messages, call);
  }
}
