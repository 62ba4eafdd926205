/** At-least-once consumption without a contract. */

import { RunningCall } from "./calls.js";
import { ConfigurationError, Failure, Rejected } from "./errors.js";
import { warnOfHistory } from "./history.js";
import { show, stackOf, textOf, typeOf } from "./log.js";
import { DEFAULT_GROUP, type Message } from "./messages.js";
import { type ConsumerOptions } from "./options.js";
import { rethrowInterruption } from "./session.js";
import { registerPath } from "./spread.js";
import { type Batch, type Source, Subscription } from "./subscription.js";

export class Consumer extends Subscription<ConsumerOptions> {
  constructor(source: Source, options: ConsumerOptions) {
    super(source, options, false);
  }

  static async prepare(source: Source, options: ConsumerOptions): Promise<Consumer> {
    const consumer = new Consumer(source, options);
    const isDefault = !options.group || options.group === DEFAULT_GROUP;
    if (options.start === "new" && !isDefault) return consumer.#register(options.group!);
    if (options.start === "new") {
      source.background.run.transport.warnOnce(
        `start: 'new' has no effect on ${show(source.queue)}, because the default group always starts at the first ` +
          "message; name a group to skip the existing messages",
      );
    }
    if (options.start !== "all") {
      // This waits for the daemon like a poll, but takes no message.
      await source.background.request("POST", consumer.path, { acknowledgments: [], pop: false });
      await warnOfHistory(source.background, source.queue, options.group);
    }
    return consumer;
  }

  /** The group's first pop would register it too late, and skip what other handlers have pushed by then. */
  async #register(group: string): Promise<this> {
    try {
      await this.source.background.request("POST", registerPath(this.queue, group), { start: "new" });
    } catch (error) {
      // The first pop reports a rejection, unless the daemon only lacks this route or a URL cannot name the group.
      if (!(error instanceof Rejected || error instanceof ConfigurationError)) throw error;
    }
    return this;
  }

  protected async handle(batch: Batch, message: Message): Promise<boolean> {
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
    const call = new RunningCall(session, message, options.timeoutSeconds);
    try {
      this.warnOfResult(await call.deliver("process", () => options.handler(decoded, call)));
      return true;
    } catch (error) {
      rethrowInterruption(error, session);
      if (error instanceof Failure) {
        if (error.mistake) this.run.transport.warnOnce(error.mistake);
        batch.acks.push(this.nack(message, error));
      } else {
        session.log.error(
          `the handler of ${show(this.queue)} failed for ${show(message.transactionId)}: ${stackOf(error)}`,
        );
        batch.acks.push(this.nack(message, new Failure(`${typeOf(error)}: ${textOf(error)}`)));
      }
      return false;
    }
  }
}
