/** Resolves unknown outcomes with an effect's lookup, and looks for double effects after repeated attempts. */

import { RunningCall } from "./calls.js";
import { type Ledger } from "./ledger.js";
import { show } from "./log.js";
import { type Message, type Operation } from "./messages.js";
import { type EffectOptions } from "./options.js";
import { rethrowInterruption, type Session } from "./session.js";
import type { Evidence, Terms } from "./terms.js";
import { Latch, nextDelay, now, secondsBetween } from "./time.js";

export const INVALID_RESULT = "invalid_result";
/** With these reasons the effect may exist although the provider does not know the key. */
const OPERATOR_REASONS = [INVALID_RESULT, "ack_without_evidence", "evidence_expired", "provider_window_expired"];
/** Another worker or an operator decided first. */
const LOST_RACE = [
  "not_unknown",
  "stale_attempt",
  "stale_fence",
  "attempt_open",
  "effect_exists",
  "terminal",
  "lookup_claimed",
  "too_early",
];
const BUSY_SECONDS = 1;
const IDLE_SECONDS = 5;
const RECHECK_SECONDS = 900;
/** A restore can hold thousands of operations, so one warning in this time stands for all. */
const HELD_WARNING_SECONDS = 300;
const MAX_RESULTS = 32;

/** The lookups of one operation. */
interface Schedule {
  due: number;
  delay: number;
}

function mayBeRunning(operation: Operation): boolean {
  return operation.attempt?.callBefore !== undefined;
}

/** Whether an empty lookup is not enough to allow another attempt. */
function needsOperator({ attempt, anomalies, held, reason }: Operation): boolean {
  return Boolean(!attempt || held || anomalies?.length || OPERATOR_REASONS.some((code) => reason?.startsWith(code)));
}

export class Reconciler {
  readonly #name: string;
  #wake = new Latch();
  #nextHeldWarning = -Infinity;

  constructor(
    private readonly session: Session,
    private readonly ledger: Ledger,
    private readonly terms: Terms,
    private readonly lookup: NonNullable<EffectOptions["lookup"]>,
    private readonly concurrency: number,
  ) {
    this.#name = terms.contract.indeterminate.owner || "lookup";
  }

  wake(): void {
    this.#wake.set();
  }

  resolveUnknown(): Promise<never> {
    return this.#watch({ state: "effect_indeterminate" }, () => (this.#wake = new Latch()));
  }

  recheckRepeated(): Promise<never> {
    return this.#watch({ awaiting: "recheck" }, () => new Latch());
  }

  async #watch(filter: Record<string, string>, nextWake: () => Latch): Promise<never> {
    for (let schedules = new Map<string, Schedule>(); ;) {
      const wake = nextWake();
      schedules = await this.#sweep(filter, schedules);
      await wake.wait(schedules.size ? BUSY_SECONDS : IDLE_SECONDS, this.session.signal);
    }
  }

  /** Looks up the operations that are due. Returns the schedules of those that are still listed. */
  async #sweep(filter: Record<string, string>, previous: Map<string, Schedule>): Promise<Map<string, Schedule>> {
    const schedules = new Map<string, Schedule>();
    let after: string | undefined;
    do {
      const page = await this.ledger.page({ ...filter, after });
      const shared = page.operations.values();
      const resolveDue = async () => {
        for (const operation of shared) {
          // An operation's schedule restarts when callBefore passes, and when it is released.
          const key = `${operation.id} ${operation.fence} ${mayBeRunning(operation)} ${operation.held}`;
          const schedule = previous.get(key) ?? { due: 0, delay: 0 };
          schedules.set(key, schedule);
          if (schedule.due > now()) continue;
          schedule.delay = nextDelay(schedule.delay);
          schedule.due = now() + schedule.delay;
          await this.#resolve(operation, schedule);
        }
      };
      await Promise.all(page.operations.slice(0, this.concurrency).map(resolveDue));
      if (page.operations.length) await this.session.sleep(0.1); // limits the load of a long list on the daemon
      after = page.next ?? undefined;
    } while (after);
    return schedules;
  }

  /** Keeps other workers from looking up the operation. Returns its record, unless another worker has it. */
  async #claim(operation: Operation, seconds: number, finished?: true): Promise<Operation | undefined> {
    const step = this.ledger.marked({ ...this.terms.lookupStep(operation, seconds), finished });
    const result = await this.session.step(step, LOST_RACE);
    return result.success ? result.operation : undefined;
  }

  async #resolve(listed: Operation, schedule: Schedule): Promise<void> {
    const { session, terms } = this;
    const seconds = Math.ceil(terms.timeout) + 2;
    const operation = await this.#claim(listed, seconds);
    if (!operation) return;
    // Absence counts only if the lookup starts after callBefore.
    const isEarly = mayBeRunning(operation);
    const found = await this.look(session, operation);
    if (found?.length) await this.record(session, operation, found);
    if (operation.state !== "effect_indeterminate") {
      const age = secondsBetween(operation.effectAt!, operation.lookupUntil!) - seconds;
      if (found && !isEarly && age >= RECHECK_SECONDS) {
        await this.#claim(operation, 1, true);
        return;
      }
    } else if (found?.length || (found && !isEarly && (await this.#concludeAbsent(operation)))) {
      return;
    }
    await this.#claim(operation, schedule.delay); // all workers share the backoff
  }

  /** The evidence that the lookup finds, or undefined if it fails. */
  async look(session: Session, operation: Operation, delivered?: Message): Promise<Evidence[] | undefined> {
    const message = delivered ?? (await this.ledger.message(operation));
    const call = new RunningCall(session, message, this.terms.timeout, "lookup");
    call.attempt = 1;
    try {
      const found = await call.run(() => this.lookup(operation.providerKey, call));
      const results: unknown[] = found === null ? [] : Array.isArray(found) ? found : [found];
      // A missing `return` or a misspelt property must not allow another attempt.
      if (results.includes(undefined)) throw new TypeError("the lookup returned undefined; return null for no result");
      return results.slice(0, MAX_RESULTS).map((result) => this.terms.evidence(result));
    } catch (error) {
      rethrowInterruption(error, session);
      session.log.warn(`operation ${operation.id}: ${call.failure(error, ", and will be repeated")}`);
      return undefined;
    }
  }

  /** Records the results that the ledger lacks, and returns the operation. */
  async record(session: Session, operation: Operation, found: Evidence[]): Promise<Operation> {
    const isOpen = ["effect_indeterminate", "reserved", "pending_effect"].includes(operation.state);
    if (!isOpen && !operation.failureStepDue) {
      const known = [operation.evidence, ...(operation.anomalies ?? [])].map((each) => each?.resultId);
      found = found.filter(({ resultId }) => !known.includes(resultId));
    }
    if (!found.length) return operation;
    const common = { operationId: operation.id, reconciler: this.#name };
    const steps = found.map((evidence) => this.ledger.marked({ ...common, step: "found", ...evidence }));
    const result = (await session.steps(steps)).at(-1)!;
    if (result.operation?.verdict === "double_effect") {
      session.log.error(`operation ${operation.id}: double effect; compensate it, and raise graceSeconds`);
    } else if (result.success) {
      session.log.info(`operation ${operation.id}: reconciled as happened`);
    }
    return result.operation ?? operation;
  }

  async #concludeAbsent(operation: Operation): Promise<boolean> {
    const { session, terms, ledger } = this;
    let { held } = operation;
    if (!needsOperator(operation)) {
      const step = {
        operationId: operation.id,
        step: "reconcile",
        outcome: "did_not_happen",
        reconciler: this.#name,
        reason: terms.fit("the lookup found no result"),
        attemptId: operation.attempt?.id,
        fence: operation.fence,
        lookupId: terms.lookupId,
      };
      const result = await session.step(step, [...LOST_RACE, "held_after_restore"]);
      if (result.success) session.log.info(`operation ${operation.id}: reconciled as did_not_happen`);
      if (result.success || LOST_RACE.includes(result.code)) return result.success;
      held = result.code === "held_after_restore";
    }
    if (!held) {
      session.log.warn(`operation ${operation.id}: not found, but it may have happened; reconcile it manually`);
    } else if (now() >= this.#nextHeldWarning) {
      this.#nextHeldWarning = now() + HELD_WARNING_SECONDS;
      session.log.warn(
        `the group ${show(ledger.group)} in ${show(ledger.queue)} has operations that are held after a restore and ` +
          `that the lookup does not find, such as ${operation.id}; terminate those that must not run, then run ` +
          "`combctl contracts release`",
      );
    }
    return false;
  }

  /** Whether this unknown outcome may still be resolved without an operator. */
  mayResolve(operation: Operation): boolean {
    return mayBeRunning(operation) || !needsOperator(operation);
  }
}
