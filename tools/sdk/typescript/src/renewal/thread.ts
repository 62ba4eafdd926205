/**
 * The renewal thread: extends leases, sends finished work that the worker has not reported in time, and watches the
 * worker's event loop. It needs nothing from that loop, which a handler may block.
 *
 * The worker still reports everything that this thread has not confirmed. If both send the same work, the daemon takes
 * the second request for a resend.
 */

import { readFileSync, writeSync } from "node:fs";
import { type MessagePort, workerData } from "node:worker_threads";
import { type Json } from "../json.js";
import { show, textOf } from "../log.js";
import { allSucceeded, type Report, type Step, STEPS_PATH } from "../messages.js";
import { Latch, now } from "../time.js";
import { Transport } from "../transport.js";
import { Mailbox } from "./mailbox.js";
import type { LeaseTerms, Notice, Order, Setup, WorkKind } from "./protocol.js";
import { DEADLINE, EXIT_SECONDS, PULSE, STUCK_SECONDS, trySeconds } from "./protocol.js";

const TICK_SECONDS = 0.05;
/** The time that the worker has to report finished work with the rest of its batch. */
const REPORT_SECONDS = 0.2;
/** The wait for a fresh token, after which the previous one is used. */
const TOKEN_SECONDS = 0.1;

type Work = { kind: WorkKind; number: number; work: Json; due: number };

const { port, ...setup } = workerData as Setup & { port: MessagePort };
const notify = (...notice: Notice) => port.postMessage(notice);
const leases = new Map<string, Kept>();
const passed = { token: "", arrived: new Latch() };

async function token(): Promise<string> {
  if (typeof setup.token === "object") return readFileSync(setup.token.file, "utf8");
  if (passed.arrived.isSet) {
    passed.arrived = new Latch();
    notify("token");
  }
  await passed.arrived.wait(TOKEN_SECONDS);
  return passed.token;
}

const warn = (text: string) => notify("warning", text);
const options = { url: setup.urls, token: setup.token && token, logger: { info: warn, warn, error: warn } };
const transport = new Transport(options, setup.credentials);

class Kept {
  /** By batch. */
  readonly finished = new Map<number, Work[]>();
  readonly heartbeats = new Map<number, Step>();
  #renewAt: number;
  #sendAt = 0;
  #validUntil: number;

  constructor(readonly terms: LeaseTerms) {
    this.#renewAt = terms.since + terms.seconds / 3;
    this.#validUntil = terms.since + terms.seconds;
  }

  tick(time: number, mayRenew: boolean): void {
    if (mayRenew && time >= this.#renewAt) {
      this.#renewAt = Infinity;
      this.#renew(time).then(
        (seconds) => (this.#renewAt = time + seconds),
        (error: unknown) => this.#lose(textOf(error)),
      );
    }
    const isDue = ([first]: Work[]) => first && time >= first.due;
    if (time < this.#sendAt || ![...this.finished.values()].some(isDue)) return;
    this.#sendAt = Infinity;
    // After a rejection, the rest is left to the worker, whose report meets the same one.
    this.#send().then(
      (isAccepted) => (this.#sendAt = isAccepted ? 0 : Infinity),
      (error: unknown) => (this.#sendAt = transport.mayResend(error) ? now() + REPORT_SECONDS : Infinity),
    );
  }

  forget(batch: number, isSent: (work: Work) => boolean): void {
    const rest = this.finished.get(batch)?.filter((work) => !isSent(work));
    if (rest?.length) this.finished.set(batch, rest);
    else this.finished.delete(batch);
  }

  #post<T>(path: string, body: Json): Promise<T> {
    const { shard, seconds } = this.terms;
    return transport.request<T>("POST", path, body, { retryFor: 0, route: () => shard, timeout: trySeconds(seconds) });
  }

  #lose(reason: string): number {
    notify("lost", this.terms.id, reason);
    return Infinity;
  }

  /** Returns the interval to the next renewal. */
  async #renew(sent: number): Promise<number> {
    const { id, seconds, reserve } = this.terms;
    let result: { success: boolean; code?: string; error?: string };
    try {
      const heartbeats = new Map(this.heartbeats);
      await Promise.all([...heartbeats.values()].map((step) => this.#post(STEPS_PATH, { steps: [step] })));
      for (const [batch, step] of heartbeats) if (this.heartbeats.get(batch) === step) this.heartbeats.delete(batch);
      result = await this.#post(`/api/v1/lease/${id}/extend`, { seconds, acceptExpired: !reserve });
    } catch (error) {
      if (!transport.mayResend(error)) throw error;
      transport.warn(error);
      return Math.min(seconds / 12, 0.5);
    }
    // The handler can still report progress before the lease ends.
    if (!result.success)
      return result.code === "no_progress" ? seconds / 12 : this.#lose(result.error ?? "it has ended");
    // A lease that may have expired in between can have lost some of its partitions.
    if (now() < this.#validUntil) notify("renewed", id, (this.#validUntil = sent + seconds));
    return seconds / 3;
  }

  async #send(): Promise<boolean> {
    const sent = [...this.finished].map(([batch, list]) => [batch, [...list]] as const);
    const all = (kind: string) => sent.flatMap(([, list]) => list.flatMap((it) => (it.kind === kind ? it.work : [])));
    const latest = sent.flatMap(([, list]) => list.findLast(({ kind }) => kind === "cumulative")?.work ?? []);
    const body = { steps: all("step"), acknowledgments: [...all("ack"), ...latest], pop: false };
    const { steps, acks } = await this.#post<Report>(this.terms.path, body);
    if (!allSucceeded([...steps, ...acks])) return false;
    for (const [batch, list] of sent) {
      const upTo = list.at(-1)!.number;
      this.forget(batch, ({ number }) => number <= upTo);
      notify("sent", this.terms.id, batch, upTo);
    }
    return true;
  }
}

function obey(order: Order): void {
  if (order[0] === "keep") transport.sendsPositions ||= order[1].reserve;
  if (order[0] === "keep") leases.set(order[1].id, new Kept(order[1]));
  else if (order[0] === "drop") leases.delete(order[1]);
  else if (order[0] === "deployment") transport.deployment.knowledge = order[1];
  else if (order[0] === "heartbeat") leases.get(order[1])?.heartbeats.set(order[2], order[3]);
  else if (order[0] === "forget") leases.get(order[1])?.forget(order[2], ({ kind }) => !order[3] || kind === "step");
  else if (order[0] === "token") {
    passed.token = order[1];
    passed.arrived.set();
  } else {
    const [kind, lease, batch, number] = order;
    const work =
      kind === "cumulative"
        ? { partitionId: order[4], transactionId: order[5], leaseId: lease, status: "completed" }
        : order[4];
    const finished = leases.get(lease)?.finished;
    const entry = { kind, number, work, due: now() + REPORT_SECONDS };
    if (!finished?.get(batch)?.push(entry)) finished?.set(batch, [entry]);
  }
}

const readOrders = new Mailbox<Order>(port, setup.mailbox).listen(obey);
let [pulse, previous, blockedFor, isReported] = [0, now(), 0, false];

/** The worker's logger cannot run, so this writes to standard error too. */
function reportBlock(): void {
  const queues = [...new Set([...leases.values()].map(({ terms }) => show(terms.queue)))].join(", ");
  const text =
    `a function is still running, and has blocked the event loop for ${STUCK_SECONDS} s beyond its timeout; the ` +
    `leases in ${queues || "all queues"} are not renewed. Raise timeoutSeconds, or move the work to a worker thread`;
  isReported = true;
  notify("blocked", text);
  try {
    writeSync(2, `comb-worker error: ${text}\n`);
  } catch {
    // Standard error is closed or full.
  }
}

function tick(): void {
  readOrders();
  const time = now();
  const deadline = setup.shared[DEADLINE]!;
  // A long interval means that the whole process was suspended.
  const elapsed = Math.min(time - previous, 1);
  blockedFor = pulse === setup.shared[PULSE] && time > deadline ? blockedFor + elapsed : 0;
  [pulse, previous] = [setup.shared[PULSE]!, time];
  // If no function runs, other code of the application blocks the loop, and other workers can take the messages.
  const isBlocked = blockedFor >= STUCK_SECONDS;
  if (isBlocked && deadline && !isReported) reportBlock();
  // Only a signal can end the process from this thread.
  if (isReported && setup.mayExit && blockedFor >= STUCK_SECONDS + EXIT_SECONDS) process.kill(process.pid, "SIGKILL");
  for (const lease of leases.values()) lease.tick(time, !isBlocked);
}

setInterval(tick, TICK_SECONDS * 1000);
notify("ready");
