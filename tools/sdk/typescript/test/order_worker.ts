/** Charges orders through an HTTP provider, for the tests in ../../tests. The argument is its settings. */

import { existsSync, readFileSync } from "node:fs";
import { request } from "node:http";
import { text as readText } from "node:stream/consumers";
import { SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import type { SpanExporter } from "@opentelemetry/sdk-trace-node";
import type { Call, EffectOptions, Message, Push, ScheduleOptions } from "comb-worker";
import { Client, CombError, DeadLetter, NoEffect, Rejected, Retry, Worker } from "comb-worker";
import { crashAfterCall, Daemon, loseRequest, loseResponse } from "comb-worker/testing";

const FAULTS = { lose_request: loseRequest, lose_response: loseResponse, crash_after_call: crashAfterCall };

interface Settings extends Pick<EffectOptions, "group" | "source" | "ordered" | "repeatable" | "handoff" | "contract"> {
  provider: string;
  queue: string;
  consume: boolean;
  mail?: boolean;
  schedule?: Partial<ScheduleOptions> & { every?: number; catch_up?: "all"; skip_if_unfinished?: boolean };
  delays?: Record<string, number>;
  lookup: boolean;
  confirmed: boolean;
  failed?: boolean;
  style: keyof typeof handlers;
  push: { id: string }[];
  concurrency: number | null;
  batch: number | null;
  lease: number | null;
  timeout: number | null;
  shutdown_timeout: number | null;
  also?: { queue: string; group: string; consume: boolean }[];
  careless_lookup?: "catches" | "no_return";
  grace?: number;
  backoff?: number | null;
  pause_after?: number;
  update_contract?: boolean;
  start?: "all" | "new" | null;
  headers?: Record<string, string>;
  context?: boolean;
  trace?: boolean;
  relay?: string[];
  produce?: string;
  retry_for?: number;
  faults?: (keyof typeof FAULTS)[];
}

const settings = JSON.parse(process.argv[2]!) as Settings;
const worker = new Worker({}, { shutdownTimeoutSeconds: settings.shutdown_timeout ?? undefined });
const tracer = trace.getTracer("shop");

function report(kind: string, fields: object): void {
  console.log(`REPORT ${JSON.stringify({ kind, ...fields }, (_, value: unknown) => value ?? null)}`);
}

function enter(stage: string, { message, headers, attempt, remainingSeconds }: Call<Message | undefined>): void {
  const { queue, partition, data, transactionId: transaction_id } = message ?? {};
  if (settings.context)
    report("context", { stage, transaction_id, queue, partition, data, headers, attempt, remaining: remainingSeconds });
}

// Not `fetch`, whose first use would double the processor time of each of these many short processes.
function post(path: string, signal?: AbortSignal): Promise<{ status?: number; text: string }> {
  return new Promise((resolve, reject) => {
    request(`${settings.provider}/${path}`, { method: "POST", signal }, (response) =>
      resolve(readText(response).then((text) => ({ status: response.statusCode, text }))),
    )
      .on("error", reject)
      .end();
  });
}

/** What a careless handler returns. */
const MISTAKES: Record<string, () => unknown> = {
  exception: () => new Error("returned"),
  *iterator() {},
  number: () => 402,
};

function blockUntilExists(path: string): void {
  while (!existsSync(path)) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
}

async function charge(order: string, key: string, call: Call): Promise<string> {
  enter("handler", call);
  tracer.startSpan("charge").end();
  if (order === "instant") return key;
  const { status, text } = await post(`charge/${order}/${key}`, call.signal);
  if (status === 200) return text;
  if (status === 410) process.exit(70);
  if (status === 417) return MISTAKES[text]!() as string;
  if (status === 425) return new Promise(() => setInterval(() => {}, 1000));
  if (status === 423) {
    blockUntilExists(text.slice(text.indexOf(" ") + 1));
    return text.split(" ")[0]!;
  }
  const isConsumer = !call.message.operation;
  if (status === 429) throw new (isConsumer ? Retry : NoEffect)("busy", { retryAfterSeconds: Number(text) });
  if (status === 402) throw isConsumer ? new DeadLetter("declined") : new NoEffect("declined", { permanent: true });
  throw status === 418 ? AbortSignal.abort().reason : new Error(text);
}

const handlers = {
  plain: charge,
  ignores_signal: async (order: string, key: string) => (await post(`charge/${order}/${key}`)).text,
  /** The request outlives the handler. */
  background: (order: string, key: string, call: Call): Promise<string> =>
    new Promise((resolve, reject) => {
      call.signal.addEventListener("abort", reject);
      post(`charge/${order}/${key}`).then(
        ({ text }) => (call.signal.aborted ? call.record(text) : resolve(text)),
        reject,
      );
    }),
  progress(this: void, order: string, key: string, call: Call): Promise<string> {
    const timer = setInterval(call.progress, 100);
    return charge(order, key, call).finally(() => clearInterval(timer));
  },
};

async function find(key: string, call: Call<undefined>): Promise<string[] | null> {
  enter("lookup", call);
  const { status, text } = await post(`find/${key}`, call.signal);
  if (status !== 200 && status !== 404) throw new Error(text);
  return status === 200 ? text.split(",") : null;
}

const carelessLookups = {
  catches: (key: string, call: Call<undefined>) => find(key, call).catch(() => null),
  no_return: (key: string, call: Call<undefined>) => find(key, call).then(() => undefined as never),
};

async function markPaid(message: Message<string>, chargeId: string, call: Call): Promise<void> {
  enter("confirmed", call);
  if (message.data === "instant") return;
  const { status, text } = await post(`paid/${message.data}/${chargeId}`, call.signal);
  if (status === 410) process.exit(70);
  if (status !== 200) throw new Error(text);
}

async function cancel(message: Message<string>, reason: string, call: Call): Promise<string | undefined> {
  enter("failed", call);
  const { status, text } = await post(`cancel/${message.data}/${reason.split(":")[0]}`, call.signal);
  if (status === 410) process.exit(70);
  if (status !== 200) throw new Error(text);
  return text || undefined;
}

function decode(order: unknown): string {
  const { id } = order as { id?: string };
  if (id === undefined) throw new TypeError("the order has no id");
  return id;
}

const handler = ({ data, id }: Message<string>, call: Call) => charge(data, id, call);

function register(): Worker {
  if (settings.mail) worker.consume("mail", { group: "sender", leaseSeconds: 2, decode, handler });
  for (const { queue, group, consume } of [settings, ...(settings.also ?? [])]) declare(queue, group, consume);
  return worker;
}

function declare(queue: string, group: string, consume: boolean): Worker {
  const { source, ordered, repeatable, handoff, contract } = settings;
  const common = {
    group,
    concurrency: settings.concurrency ?? undefined,
    batch: settings.batch ?? undefined,
    decode,
    start: settings.start ?? undefined,
    leaseSeconds: settings.lease ?? undefined,
    timeoutSeconds: settings.timeout ?? undefined,
    backoffSeconds: settings.backoff,
  };
  if (settings.schedule) {
    const { every: everySeconds, catch_up: catchUp, skip_if_unfinished: skipIfUnfinished, ...rest } = settings.schedule;
    return worker.schedule(queue, { ...rest, ...common, everySeconds, catchUp, skipIfUnfinished, handler });
  }
  if (consume) return worker.consume(queue, { ...common, handler });
  return worker.effect(queue, {
    ...common,
    source,
    ordered,
    repeatable,
    handoff,
    contract,
    graceSeconds: settings.grace,
    pauseAfter: settings.pause_after,
    updateContract: settings.update_contract,
    handler: handlers[settings.style],
    lookup: settings.lookup ? (settings.careless_lookup ? carelessLookups[settings.careless_lookup] : find) : undefined,
    confirmed: settings.confirmed ? markPaid : undefined,
    failed: settings.failed ? cancel : undefined,
  });
}

async function relay(key: string): Promise<void> {
  const claim = await worker.client.claim(key);
  await claim.attempt();
  const response = await post(`charge/${claim.reference}/${key}`).catch(() => undefined);
  if (response?.status === 200) await claim.confirm(response.text);
  else if (response?.status === 402 || response?.status === 429) await claim.deny("declined");
  else await claim.unknown("lost");
}

async function installTracing(): Promise<void> {
  const { NodeTracerProvider, SimpleSpanProcessor } = await import("@opentelemetry/sdk-trace-node");
  const exporter: SpanExporter = {
    export(spans, done) {
      for (const span of spans) {
        report("span", {
          name: span.name,
          span_kind: SpanKind[span.kind].toLowerCase(),
          trace: span.spanContext().traceId,
          id: span.spanContext().spanId,
          parent: span.parentSpanContext?.spanId,
          links: span.links.map((link) => link.context.spanId),
          error: span.status.code === SpanStatusCode.ERROR,
          attributes: span.attributes,
        });
      }
      done({ code: 0 });
    },
    shutdown: async () => {},
  };
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register({ propagator: null });
}

async function push(client = worker.client): Promise<void> {
  for (const order of settings.push) {
    await tracer.startActiveSpan("checkout", (span) =>
      client
        .push(settings.queue, order, { headers: settings.headers, delaySeconds: settings.delays?.[order.id] })
        .finally(() => span.end()),
    );
  }
}

type PushCall = {
  id: string;
  timeout: number | null;
  cancel: { partition: string | null } | null;
  messages: (Omit<Push, "at"> & { transaction_id: string | null; delay?: number; at: number | null })[];
};

async function produce(client: Client, calls: PushCall[]): Promise<void> {
  for (const { id, timeout, cancel, messages } of calls) {
    const signal = timeout ? AbortSignal.timeout(timeout * 1000) : undefined;
    const pushes = messages.map(({ transaction_id, delay, at, ...rest }) => ({
      ...rest,
      transactionId: transaction_id ?? undefined,
      delaySeconds: delay,
      at: at ? new Date(at * 1000) : undefined,
    }));
    const { queue, data, ...options } = pushes[0]!;
    try {
      if (cancel) {
        const partition = cancel.partition ?? undefined;
        report("push", { id, cancelled: await client.cancel(queue, options.transactionId!, { partition }) });
        continue;
      }
      const results = pushes[1]
        ? await client.pushMany(pushes, { signal })
        : [await client.push(queue, data, { ...options, signal })];
      report("push", {
        id,
        results: results.map((each) => ({
          ...each,
          id: each.messageId,
          due: each.deliverAt && each.deliverAt.getTime() / 1000,
        })),
      });
    } catch (error) {
      const text = error instanceof Rejected ? error.code : String(error);
      const stored = (error instanceof CombError && error.results?.map(Boolean)) || [];
      report("push", { id, error: error === signal?.reason ? "cancelled" : text, stored });
    }
  }
}

if (settings.trace) await installTracing();
if (settings.produce) {
  const client = new Client({ retryForSeconds: settings.retry_for });
  const tasks = JSON.parse(readFileSync(settings.produce, "utf8")) as PushCall[][];
  await Promise.all(tasks.map((calls) => produce(client, calls)));
} else if (settings.relay) {
  for (const key of settings.relay) await relay(key);
} else if (settings.faults) {
  await using daemon = await Daemon.start();
  await push(daemon.client);
  await daemon.runUntilIdle(register(), { faults: settings.faults.map((name) => FAULTS[name]()) });
  const states = (await daemon.operations(settings.queue)).map(({ state }) => state).sort();
  report("idle", { states, dead_letters: (await daemon.deadLetters(settings.queue)).length });
} else {
  await push();
  await register().run();
}
