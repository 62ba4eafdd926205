/**
 * Suspends the confirmed or failed step of an operation if it keeps killing the process.
 *
 * The daemon never gives up on a message that awaits such a step. The worker therefore fails a number of
 * deliveries after each crash without running the step. The operation's history holds the count, for all workers.
 */

import { type Json } from "./json.js";
import { ackItem, type Message, type Operation } from "./messages.js";
import { DEFAULT_LEASE_SECONDS } from "./options.js";
import { type Session } from "./session.js";
import { type Terms } from "./terms.js";
import { MAX_BACKOFF_SECONDS, now } from "./time.js";

const CRASHES = 3;
// A worker that started during a suspension may have a fix, so it runs the step, unless that has crashed this often.
const MAX_CRASHES = 6;
// The history must have room for this many events after each of the crashes.
const SKIPPED_DELIVERIES = 15;
// The delay until the failures suffice for the review queue, which lets the partition continue.
const QUICK_SECONDS = 0.25;

/** The ack that takes the place of the step, if that is suspended. */
export async function suspension(
  session: Session,
  message: Message,
  operation: Operation,
  { contract }: Terms,
  startedAt: number,
  lease = DEFAULT_LEASE_SECONDS,
): Promise<Json | undefined> {
  const hasFailed = operation.state === "terminal_failure";
  const failures = Number((hasFailed ? operation.failureStepFailures : operation.localCommitFailures) ?? 0);
  if (failures < CRASHES) return undefined;
  const { history = [] } = await session.request<Operation>("GET", `/api/v1/operations/${operation.id}`);
  const failed = history.filter(({ event }) => event === "failed").slice(-failures);
  const crashed = failed.map(({ reason }) => reason === "the lease expired");
  const crashes = crashed.filter(Boolean).length;
  const skipped = crashed.reverse().indexOf(true);
  if (crashes < CRASHES || skipped >= SKIPPED_DELIVERIES) return undefined;
  const budget = contract.terminal.afterAttempts;
  const delay = Math.min(2 * lease, MAX_BACKOFF_SECONDS);
  const suspendedFor = delay * Math.min(skipped, failures - budget);
  if (crashes < MAX_CRASHES && now() - startedAt < suspendedFor) return undefined;
  const [step, command] = hasFailed ? ["failed", "conclude"] : ["confirmed", "commit"];
  const reason =
    `the ${step} step keeps killing its worker; ` + `fix it, or do its work and run \`combctl operations ${command}\``;
  session.log.error(`operation ${operation.id}: ${reason}`);
  return ackItem(message, "failed", reason, failures < budget ? QUICK_SECONDS : delay);
}
