/** Runs a worker until it has nothing left to do. */

import * as is from "../checks.js";
import { type Deployment } from "../deployment.js";
import { Effect } from "../effect.js";
import { CombError, ConfigurationError, Rejected } from "../errors.js";
import { show } from "../log.js";
import { DEFAULT_GROUP, type Operation, type Page, query } from "../messages.js";
import { DEFAULT_EFFECT_SECONDS } from "../options.js";
import { type Registration } from "../registration.js";
import { Run, type Session } from "../session.js";
import { type Subscription } from "../subscription.js";
import { secondsBetween } from "../time.js";
import { subscribe, type Worker } from "../worker.js";
import { Fault, injector } from "./faults.js";

// The start of the timer keys of delayed pushes.
const DELAYED_PREFIX = "push:";

export interface IdleOptions {
  /** Each applies to one call of a handler, in order. One that never fires is an error. */
  faults?: readonly Fault[];
  /** Default: 30. */
  timeoutSeconds?: number;
  /** The maximum timeout of an effect, which a lost request waits for, and the longest awaited delay. Default: 2. */
  callTimeoutSeconds?: number;
}

/** @internal */
export async function listOperations(
  source: { request<T>(method: string, path: string): Promise<T> },
  filter: Record<string, string>,
): Promise<Operation[]> {
  const page = await source.request<Page>("GET", `/api/v1/operations?${query(filter)}`);
  return page.operations.concat(page.next ? await listOperations(source, { ...filter, after: page.next }) : []);
}

function withoutDelays({ kind, queue, options }: Registration, callTimeout: number): Registration {
  if (kind !== "effect")
    return { kind, queue, options: { ...options, backoffSeconds: 0, start: "all" } } as Registration;
  const timeoutSeconds = Math.min(options.timeoutSeconds ?? DEFAULT_EFFECT_SECONDS, callTimeout);
  const changes = { timeoutSeconds, graceSeconds: 0, backoffSeconds: 0, pauseAfter: 0, start: "all" as const };
  const contract = { ...options.contract };
  delete contract.attemptMaxSeconds;
  return { kind, queue, options: { ...options, ...changes, contract } };
}

async function hasShortDelay(session: Session, queue: string, limit: number, after?: string): Promise<boolean> {
  type Timers = { rows: { createdAt: string; deliverAt: string }[]; nextAfter: string | null };
  const path = `/api/v1/timers/${is.segment(queue)}?${query({ prefix: DELAYED_PREFIX, limit: 1000, after })}`;
  const { rows, nextAfter } = await session.request<Timers>("GET", path);
  if (rows.some((row) => secondsBetween(row.createdAt, row.deliverAt) <= limit)) return true;
  return nextAfter !== null && hasShortDelay(session, queue, limit, nextAfter);
}

async function workLeft(subscription: Subscription, callTimeout: number): Promise<string[]> {
  type Depth = { ready: number; partitions: { partition: string; ready: number }[] };
  const { queue, background: session } = subscription.source;
  const group = subscription.options.group || DEFAULT_GROUP;
  const label = `the group ${show(group)} of ${show(queue)}`;
  if (subscription.batchesStarted !== subscription.batchesEnded) return [`${label} is running a handler`];
  // Before the depth, so that a message that becomes due in between is in one of the two.
  if (await hasShortDelay(session, queue, callTimeout))
    return [`${show(queue)} has a delayed message that is due soon`];
  let depth: Depth;
  try {
    depth = await session.request("GET", `/api/v1/resources/queues/${is.segment(queue)}/depth?${query({ group })}`);
  } catch (error) {
    if (error instanceof Rejected && error.status === 404) return [];
    throw error;
  }
  let pending = depth.ready;
  if (subscription instanceof Effect) {
    const unknown = await listOperations(session, { queue, group, state: "effect_indeterminate" });
    const unresolved = unknown.find((each) => subscription.reconciler?.mayResolve(each));
    if (unresolved) return [`the lookup of ${label} has not resolved ${unresolved.id}`];
    const terminated = await listOperations(session, { queue, group, state: "terminal_failure" });
    const due = terminated.find((each) => each.failureStepDue && each.inLane);
    if (due) return [`the failed step of ${label} has not finished for ${due.id}`];
    // These wait for an operator: a parked message alone, and any other with the rest of its partition.
    for (const { id, inLane } of [...unknown, ...terminated.filter((each) => each.inLane)]) {
      const { messages = [] } = await session.request<{ messages?: { partition: string }[] }>(
        "GET",
        `/api/v1/operations/${id}`,
      );
      for (const row of depth.partitions) {
        const count = messages.filter(({ partition }) => partition === row.partition).length;
        const waiting = inLane || !count ? Math.min(count, row.ready) : row.ready;
        row.ready -= waiting;
        pending -= waiting;
      }
    }
  }
  return pending > 0 ? [`${label} has ${pending} pending messages`] : [];
}

async function stopWhenIdle(
  run: Run,
  registrations: Registration[],
  timeout: number,
  callTimeout: number,
): Promise<void> {
  let left = ["the daemon does not respond"];
  const timer = setTimeout(
    () =>
      run.abort(
        new CombError(`the worker is not idle after ${timeout} s: ${left.join("; ") || "messages keep arriving"}`),
      ),
    timeout * 1000,
  );
  try {
    for (const { schedule } of registrations) await schedule?.validate(run.background);
    const dispatchers = await subscribe(
      run,
      registrations.map((each) => withoutDelays(each, callTimeout)),
    );
    for (let idleAt: number | undefined; ; await run.background.sleep(0.03)) {
      const subscriptions = dispatchers.flatMap((each) => each.subscriptions);
      left = (await Promise.all(subscriptions.map((each) => workLeft(each, callTimeout)))).flat();
      if (dispatchers.some((each) => each.subscriptions.length !== each.subscriptions[0]?.source.shards))
        left.push("a shard is not ready");
      // A handler may have pushed to a queue that was already checked.
      const batches = subscriptions.reduce((sum, each) => sum + each.batchesStarted, 0);
      if (!left.length && idleAt === batches) return run.stop();
      idleAt = left.length ? undefined : batches;
    }
  } finally {
    clearTimeout(timer);
  }
}

/** @internal */
export async function runUntilIdle(deployment: Deployment, worker: Worker, options: IdleOptions): Promise<void> {
  is.checkOptions(options, {
    faults: is.rule(
      "an array such as [loseResponse()]",
      (value) => Array.isArray(value) && value.every((each) => each instanceof Fault),
    ),
    timeoutSeconds: is.seconds(0),
    callTimeoutSeconds: is.seconds(0.001),
  });
  const { faults = [], timeoutSeconds = 30, callTimeoutSeconds = 2 } = options;
  const { transport } = worker.client;
  if (transport.redirect)
    throw new ConfigurationError("another test is using this worker's client; give each concurrent test its own");
  const unused = faults.flatMap((fault) => Array<Fault>(fault.options.times ?? 1).fill(fault));
  const run = new Run(transport, false, unused.length ? injector(unused, transport.log) : undefined);
  transport.redirect = deployment;
  run.spawn(stopWhenIdle(run, worker.registrations, timeoutSeconds, callTimeoutSeconds));
  await run.finish(timeoutSeconds).finally(() => (transport.redirect = undefined));
  if (unused[0]) throw new CombError(`the fault ${unused[0].kind} never fired; push a message before the run`);
}
