/** Runs an effect: records the attempt, calls the handler, and records what is known of the outcome. */

import { type Breaker } from "./breaker.js";
import { type Overdue, RunningCall } from "./calls.js";
import { segment } from "./checks.js";
import { runInDoubt } from "./doubt.js";
import { ConfigurationError, Failure, hasCode, NoEffect, Retry, WindowLost } from "./errors.js";
import { type Json } from "./json.js";
import { type Batch } from "./lease.js";
import { Ledger } from "./ledger.js";
import { show, textOf, typeOf } from "./log.js";
import { ackItem, allSucceeded, attemptId, type Message, type Operation, ownerStep, type Step } from "./messages.js";
import { DEFAULT_EFFECT_SECONDS, type EffectOptions } from "./options.js";
import { INVALID_RESULT, Reconciler } from "./reconciler.js";
import { EXIT_SECONDS } from "./renewal/protocol.js";
import { Interrupted, rethrowInterruption } from "./session.js";
import { type Source, Subscription } from "./subscription.js";
import { suspension } from "./suspension.js";
import { Terms } from "./terms.js";
import { Job, now, secondsBetween } from "./time.js";

const CONTENTION_SECONDS = 0.5;
// The longest delay after a failed lookup. The count of deliveries includes returned ones, so it can be high.
const PAUSE_SECONDS = 10;
// The minimum interval between two notes of progress to the renewal thread.
const PROGRESS_SECONDS = 0.05;

/** A recorded attempt, with times of `now`. `seconds` is the longer window that an overdue call needs. */
type Attempt = { number: number; opened: number; callBefore: number; seconds?: number };
type Delivery = Message & { operation: Operation };

function isConfirmed(operation: Operation): boolean {
  return ["effect_confirmed", "ack_pending", "acknowledged"].includes(operation.state);
}

function retry(batch: Batch, message: Message, delay: number): false {
  batch.acks.push(ackItem(message, "retry", undefined, delay));
  return false;
}

export class Effect extends Subscription<EffectOptions> {
  readonly reconciler: Reconciler | undefined;
  readonly #startedAt = now();
  private readonly ledger: Ledger;
  private readonly terms: Terms;

  /** All shards of the queue have the same `breaker`. */
  constructor(
    source: Source,
    options: EffectOptions,
    override readonly breaker: Breaker,
  ) {
    super(source, options, true, options.lookup || options.repeatable ? undefined : false);
    const { group, confirmed, failed, timeoutSeconds = DEFAULT_EFFECT_SECONDS } = options;
    const ledger = (this.ledger = new Ledger(source.background, source.queue, group, !!confirmed, !!failed));
    const terms = (this.terms = new Terms(source.registered.effect!, timeoutSeconds, options.source));
    this.run.intake.hasEffects = true;
    this.reconciler =
      options.lookup &&
      new Reconciler(source.background, ledger, terms, options.lookup.bind(options), this.concurrency);
  }

  override start(): void {
    if (!this.reconciler) return;
    this.run.spawn(this.reconciler.recheckRepeated());
    this.run.spawn(this.reconciler.resolveUnknown());
  }

  override sharesLeases(): boolean {
    // A probe chooses only the first partition of a pop, and progress counts for a whole lease.
    if (this.breaker.isOpen || this.breaker.position || this.terms.contract.lease.requireProgress) return false;
    return Boolean(this.options.repeatable) || this.#canRelease;
  }

  /** If attempts are optional, releasing a partition would put its waiting messages in doubt. */
  get #canRelease(): boolean {
    return this.terms.contract.attempt === "required";
  }

  override async release({ partition, leaseId }: Message): Promise<void> {
    if (!this.#canRelease || !partition) return;
    const group = `/api/v1/consumer-groups/${segment(this.options.group)}/queues/${segment(this.queue)}`;
    await this.session.tryOnce(`${group}/partitions/${segment(partition)}/release`, { leaseId });
  }

  override reported(batch: Batch): void {
    // A search has many unknown outcomes, and each wake-up lists all of them.
    if (this.breaker.isOpen) return;
    if (batch.crashed || batch.steps.some(({ step }) => step === "unknown")) this.reconciler?.wake();
  }

  #place({ partition }: Message) {
    return { shard: this.source.shard, partition };
  }

  protected async handle(batch: Batch, message: Delivery): Promise<boolean> {
    try {
      const isComplete = await this.#handle(batch, message);
      if (isComplete) batch.complete();
      return isComplete;
    } catch (error) {
      // The daemon was restored after the pop.
      if (hasCode(error, "no_such_operation")) return retry(batch, message, CONTENTION_SECONDS);
      throw error;
    }
  }

  async #handle(batch: Batch, message: Delivery): Promise<boolean> {
    const { operation } = message;
    if (!operation)
      throw new ConfigurationError(`the group ${show(message.group)} has lost its contract; restart the worker`);
    const { id, state } = operation;
    if (batch.done.has(id)) return true;
    if (isConfirmed(operation)) return this.#commit(batch, message, operation);
    if (operation.failureStepDue) return this.#fail(batch, message);
    if (state === "conflicting" || state === "terminal_failure") {
      this.session.log.warn(`operation ${id} is not attempted, because its state is ${state}`);
      batch.acks.push(ackItem(message, "failed", operation.reason ?? state));
      return false;
    }
    if (this.options.handoff && operation.handoff && (state === "pending_effect" || state === "reserved")) return true;
    if (!operation.ownerToken) {
      // In these two states the daemon withholds the message itself, and accepts no ack.
      if (state === "attempt_open" || state === "effect_indeterminate") return false;
      return retry(batch, message, CONTENTION_SECONDS);
    }
    const deferral = this.breaker.deferral(id, this.#place(message));
    if (deferral) return retry(batch, message, deferral);
    const decoded = this.decodeOrDeadLetter(batch, message);
    if (decoded) return this.#perform(batch, message, decoded.data);
    this.#deny(batch, operation, "invalid payload", false);
    return false;
  }

  /** Attempts an owned operation. If a decision allowed this attempt, it looks for the earlier one before and after. */
  async #perform(batch: Batch, message: Delivery, data: unknown): Promise<boolean> {
    const { session } = this;
    const { id, attempt } = message.operation;
    const read = () => batch.waitFor(session.request<Operation>("GET", `/api/v1/operations/${id}`));
    let record = attempt && this.reconciler && (await read());
    const reconciler = record?.decidedBy === undefined ? undefined : this.reconciler;
    const isComplete = await this.#lookFirst(batch, message, reconciler && record);
    if (isComplete !== undefined) return isComplete;

    const attempting = this.breaker.admit(id, this.#place(message), () => this.#attempt(batch, message, data));
    if (!attempting) return retry(batch, message, 0);
    if (!(await attempting)) return false;
    if (!reconciler && !this.ledger.commits) {
      batch.done.add(id);
      return true;
    }
    // The result is durable before more application code runs.
    record = (await batch.flush(session)).at(-1)?.operation;
    if (!record) return false;
    const late = await reconciler?.look(session, record, message);
    if (reconciler && late) await batch.waitFor(reconciler.record(session, record, late));
    return isConfirmed(record) && this.#commit(batch, message, record);
  }

  /**
   * Looks for an earlier result after a restore, or before the attempt in the record `repeated` is repeated.
   *
   * Returns undefined if the attempt or the failed step may follow, and otherwise whether the message is complete.
   */
  async #lookFirst(batch: Batch, message: Delivery, repeated?: Operation): Promise<boolean | undefined> {
    const { session, reconciler, terms } = this;
    const { operation } = message;
    const period = operation.lookupFirst;
    if (!reconciler || (!period && !repeated)) return undefined;
    // A crash in the lookup must neither lose the previous result nor count against its message.
    if (batch.steps.length && !allSucceeded(await batch.flush(session)))
      return retry(batch, message, CONTENTION_SECONDS);
    if (terms.contract.lease.requireProgress && operation.ownerToken)
      batch.heartbeat(ownerStep(operation, "heartbeat"));
    let record = repeated ?? operation;
    let delay = repeated ? terms.remainingGrace(repeated) : 0;
    const found = delay ? undefined : await reconciler.look(session, record, message);
    if (found?.length) record = await batch.waitFor(reconciler.record(session, record, found));
    if (found?.length && isConfirmed(record)) {
      if (!period)
        session.log.warn(`operation ${record.id}: the lookup found its result only after grace; raise graceSeconds`);
      return this.#commit(batch, message, record);
    }
    if (found?.length === 0) {
      // A call that began just before the restore can stay invisible for this long.
      delay = period ? Math.max(0, terms.timeout + terms.grace - period.secondsSinceRestore) : 0;
      if (!delay && !this.run.isStopping) return undefined;
    }
    return retry(
      batch,
      message,
      Math.max(delay || Math.min(this.backoff(message, 1) || 1, PAUSE_SECONDS), period ? 1 : 0),
    );
  }

  #isDecodable(message: Message): boolean {
    try {
      this.decode(message);
      return true;
    } catch {
      return false;
    }
  }

  /** Runs the confirmed step of a confirmed operation if it is due. Returns whether the message is complete. */
  async #commit(batch: Batch, message: Message, record: Operation): Promise<boolean> {
    const { session, options } = this;
    const isDue = record.localCommitRequired || (options.confirmed && record.state !== "acknowledged");
    if (isDue && !record.localCommittedAt) {
      // A crash in this step must not count against the previous message.
      if (batch.steps.length) await batch.flush(session);
      const ack = await suspension(session, message, record, this.terms, this.#startedAt, options.leaseSeconds);
      if (ack) {
        batch.acks.push(ack);
        return false;
      }
      const call = new RunningCall(session, message, this.terms.timeout, "confirmed step");
      try {
        if (!options.confirmed)
          throw new ConfigurationError("the operation requires a local commit; add a confirmed step");
        const step = () => options.confirmed?.(this.decode(message), record.evidence?.resultId ?? "", call);
        await call.deliver("confirm", record.stepInDoubt ? () => runInDoubt(step) : step);
      } catch (error) {
        rethrowInterruption(error, session);
        session.log.error(`operation ${record.id}: ${call.failure(error, ", and will be repeated")}`);
        if (record.localCommitRequired) {
          batch.acks.push(
            ackItem(message, "failed", `the confirmed step raised ${typeOf(error)}`, this.backoff(message)),
          );
        } else {
          // It was confirmed before the step was added, so the daemon accepts no failure. A shutdown ends the delay.
          await this.run.background.sleep(this.backoff(message, 1) || 1).catch(() => {});
        }
        return false;
      }
      batch.finish("step", { operationId: record.id, step: "commit" });
    }
    batch.done.add(record.id);
    return true;
  }

  /** Handles a message whose failed step is due. It is complete if a lookup finds the effect after all. */
  async #fail(batch: Batch, message: Delivery): Promise<boolean> {
    const { session, options, terms } = this;
    const { operation } = message;
    // A crash in this step must not count against the previous message.
    if (batch.steps.length) await batch.flush(session);
    let ack = await suspension(session, message, operation, terms, this.#startedAt, options.leaseSeconds);
    // The step cannot run for an invalid payload, and a lookup that needs the payload would fail forever.
    if (!ack && operation.lookupFirst && this.#isDecodable(message)) {
      const isComplete = await this.#lookFirst(batch, message);
      if (isComplete !== undefined) return isComplete;
    }
    ack ??= await this.#conclude(batch, message);
    batch.acks.push(ack);
    return false;
  }

  /** Runs the failed step, and returns the ack. The daemon dead-letters the message only after `conclude`. */
  async #conclude(batch: Batch, message: Delivery): Promise<Json> {
    const { session, options, terms } = this;
    const { id, fence, reason = "" } = message.operation;
    const step: Step = { operationId: id, step: "conclude", fence };
    const call = new RunningCall<Message>(session, message, terms.timeout, "failed step");
    let decoded: Message | undefined;
    let result;
    try {
      decoded = this.decode(message);
      if (!options.failed) throw new ConfigurationError("the operation requires a failure step; add a failed step");
      result = await call.deliver("conclude", () => options.failed?.(decoded!, reason, call));
    } catch (error) {
      rethrowInterruption(error, session);
      if (decoded || !reason.startsWith("invalid payload")) {
        session.log.error(`operation ${id}: ${call.failure(error, ", and will be repeated")}`);
        return ackItem(message, "failed", `the failed step raised ${typeOf(error)}`, this.backoff(message));
      }
      session.log.warn(`operation ${id}: the failed step is skipped, because the payload is invalid`);
      step.reason = terms.fit("skipped: invalid payload");
    }
    try {
      // A write returns a row count or the id of its row, neither of which is a compensation.
      if (typeof result === "string" && result !== message.transactionId)
        batch.finish("step", { ...step, resultId: terms.evidence(result).resultId });
    } catch (error) {
      session.log.info(`operation ${id}: the failed step's result is not recorded: ${textOf(error)}`);
    }
    // If the contract's privacy rules reject the result, this still records the step.
    batch.finish("step", step);
    return ackItem(message, "failed", reason);
  }

  /** Records the attempt with the previous result, and calls. Returns whether the last step confirms the effect. */
  async #attempt(batch: Batch, message: Delivery, data: unknown): Promise<boolean> {
    const { session, ledger, terms } = this;
    const { operation } = message;
    if (this.options.repeatable) {
      // If this message keeps killing its worker, the failures must not count against an earlier one.
      if (batch.steps.length && message.deliveryAttempt > 1) await batch.flush(session);
      if (!(await this.mayStart(batch))) return retry(batch, message, CONTENTION_SECONDS);
      // Starting a message is progress, as its attempt would be.
      batch.heartbeat(ownerStep(operation, "heartbeat"));
      return this.#call(batch, message, data, terms.timeout);
    }
    const { attemptSeconds } = terms;
    batch.steps.push(
      ledger.marked(ownerStep(operation, "attempt", { attemptId: attemptId(operation), attemptSeconds })),
    );
    const sent = now();
    const results = await batch.flush(session);
    const opened = results.at(-1);
    if (opened?.success) {
      const timeout = terms.callTimeout(opened.operation, now() - sent);
      if (timeout === undefined) {
        session.log.warn(`operation ${operation.id}: not called, because callBefore is too close`);
      } else if (allSucceeded(results)) {
        const { attempts: number = 1, attempt } = opened.operation;
        const callBefore = sent + secondsBetween(attempt!.openedAt, attempt!.callBefore!);
        return this.#call(batch, message, data, timeout, { number, opened: sent, callBefore });
      }
      this.#deny(batch, operation, "the provider was not called", true);
    }
    return retry(batch, message, CONTENTION_SECONDS);
  }

  async #call(batch: Batch, message: Delivery, data: unknown, timeout: number, attempt?: Attempt): Promise<boolean> {
    const { session, options } = this;
    const { operation } = message;
    const call = new RunningCall<Message>(session, message, timeout, "effect");
    if (attempt) call.attempt = attempt.number;
    if (!options.handoff) call.onRecord = (result) => this.run.spawn(this.#recordLate(operation, result, call));
    let progressedAt = -Infinity;
    call.onProgress = () => {
      if (now() < progressedAt + PROGRESS_SECONDS) return;
      progressedAt = now();
      batch.heartbeat(ownerStep(operation, "heartbeat"));
    };
    let result;
    try {
      const whenOverdue = attempt && ((overdue: Overdue) => this.#contain(batch, call, attempt, overdue));
      result = await call.deliver("process", () => options.handler(data, operation.providerKey, call), whenOverdue);
    } catch (error) {
      // A call that a shutdown has cancelled may have reached the provider.
      if (!(attempt && error instanceof Interrupted && !error.isRunning)) rethrowInterruption(error, session);
      const advice = error instanceof Failure ? " (only NoEffect says that the provider did nothing)" : "";
      const sequel = error instanceof NoEffect ? "" : `, and its outcome is unknown${advice}`;
      session.log.warn(`operation ${operation.id}: ${call.failure(error, sequel)}`);
      if (error instanceof NoEffect) return this.#recordNoEffect(batch, message, error);
      // The text of an error may contain payload data, so only its type is recorded.
      return this.#recordUnknown(batch, message, `the handler raised ${typeOf(error)}`, attempt);
    } finally {
      call.onProgress = undefined;
    }
    const step = this.#confirmation(operation, result, call);
    if (!step)
      return this.#recordUnknown(batch, message, `${INVALID_RESULT}: the handler returned no usable result id`);
    this.breaker.known();
    batch.finish("step", step);
    return true;
  }

  /** Waits for an overdue handler. An attempt that stays open under its lease cannot be repeated. */
  async #contain(batch: Batch, call: RunningCall, attempt: Attempt, overdue: Overdue): Promise<unknown> {
    const { grace, mayReconcile } = this.terms;
    const outcome = new Job(() => call.outlast(overdue));
    while (!(await outcome.ended.wait(0.1))) {
      if (!batch.lease.isAtRisk || now() < attempt.callBefore - grace / 2) continue;
      const text = `${call.label} is still running, and its lease cannot be renewed; end this process now, or the effect may happen twice`;
      this.session.log.error(text);
      this.run.abort(new WindowLost(text));
    }
    return outcome.result.catch(async (error: unknown) => {
      if (error instanceof NoEffect) throw error;
      const isRunning = !overdue.job.ended.isSet;
      // The provider gets its grace from the end of the call. If the window cannot be extended, the lease must last.
      if (mayReconcile) attempt.seconds = Math.ceil(now() - attempt.opened + (isRunning ? EXIT_SECONDS : 0) + grace);
      else if (!isRunning) await this.session.sleep(grace);
      else if (attempt.callBefore - now() < EXIT_SECONDS) throw new Interrupted(true);
      throw error;
    });
  }

  #confirmation(operation: Operation, result: unknown, call: RunningCall): Step | undefined {
    try {
      const evidence = this.terms.evidence(result);
      if (this.options.handoff) return ownerStep(operation, "handoff", { reference: evidence.resultId });
      return this.ledger.marked(ownerStep(operation, "confirm", evidence));
    } catch (error) {
      this.session.log.error(`operation ${operation.id}: ${call.failure(error, ", and its outcome is unknown")}`);
      return undefined;
    }
  }

  async #recordLate(operation: Operation, result: unknown, call: RunningCall): Promise<void> {
    const step = this.#confirmation(operation, result, call);
    if (!step) return;
    await this.session.step(step).catch((error: unknown) => {
      this.session.logUnrecorded([step]);
      throw error;
    });
  }

  #deny(batch: Batch, operation: Operation, reason: string, attempted: boolean, step = "deny"): void {
    const fields = { reason: this.terms.fit(reason), attemptId: attempted ? attemptId(operation) : undefined };
    batch.steps.push(this.ledger.marked(ownerStep(operation, step, fields)));
  }

  #recordNoEffect(batch: Batch, message: Delivery, failure: NoEffect): false {
    this.breaker.known();
    const attempted = !this.options.repeatable;
    if (failure.retryAfterSeconds && !failure.permanent) {
      this.#deny(batch, message.operation, "postponed", attempted, "postpone");
      return retry(batch, message, failure.retryAfterSeconds);
    }
    this.#deny(batch, message.operation, "no effect", attempted);
    batch.acks.push(this.nack(message, failure));
    return false;
  }

  #recordUnknown(batch: Batch, message: Delivery, reason: string, attempt?: Attempt): false {
    const { operation } = message;
    const { contract } = this.terms;
    const resolvesItself = Boolean(this.options.repeatable) || this.reconciler !== undefined;
    this.breaker.unknown(operation.id, this.#place(message), resolvesItself);
    if (this.options.repeatable) {
      batch.acks.push(this.nack(message, new Retry(reason)));
      return false;
    }
    batch.steps.push(
      ownerStep(operation, "unknown", { attemptId: attemptId(operation), reason: this.terms.fit(reason) }),
    );
    if (attempt?.seconds) batch.steps.push(this.ledger.marked(this.terms.lookupStep(operation, 1, attempt.seconds)));
    if (!contract.retryWithinProviderWindow) return false;
    return retry(batch, message, Math.min(this.backoff(message, 1)!, contract.providerDedupSeconds / 8));
  }
}
