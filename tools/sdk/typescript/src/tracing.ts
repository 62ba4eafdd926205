/** OpenTelemetry spans, and W3C trace context in message headers. Without OpenTelemetry, nothing is recorded. */

import type * as OpenTelemetry from "@opentelemetry/api";
import { typeOf } from "./log.js";
import { DEFAULT_GROUP, type Message, type MessageHeaders, type Push, type PushResult } from "./messages.js";

type Api = typeof OpenTelemetry;

// The default limit of the OpenTelemetry SDK.
const MAX_LINKS = 128;
const TRACEPARENT = /^(?!ff)([\da-f]{2})-([\da-f]{32})-([\da-f]{16})-([\da-f]{2})(-.*)?$/;

// Not awaited here, because CommonJS cannot require a module with a top-level await.
const installed: Promise<Api | undefined> = import("@opentelemetry/api").catch(() => undefined);

/** All 1.x versions of the API keep the registered SDK under this key. */
const REGISTRY = Symbol.for("opentelemetry.js.api.1");

/** Without an SDK, a span would record nothing and pass on no context, but would still cost time. */
export function isTracing(): boolean {
  return REGISTRY in globalThis;
}

// The API package has no W3C propagator, and the global one may use another format or add baggage.
function extract(api: Api, headers: MessageHeaders = {}): OpenTelemetry.SpanContext | undefined {
  const [, version, traceId = "", spanId = "", flags = "", rest] =
    TRACEPARENT.exec(headers.traceparent?.trim() ?? "") ?? [];
  const traceState = headers.tracestate ? api.createTraceState(headers.tracestate) : undefined;
  const context = { traceId, spanId, traceFlags: parseInt(flags, 16), traceState, isRemote: true };
  return api.isSpanContextValid(context) && !(version === "00" && rest) ? context : undefined;
}

function inject({ traceId, spanId, traceFlags, traceState }: OpenTelemetry.SpanContext): MessageHeaders {
  const traceparent = `00-${traceId}-${spanId}-${traceFlags.toString(16).padStart(2, "0")}`;
  const tracestate = traceState?.serialize();
  return tracestate ? { traceparent, tracestate } : { traceparent };
}

function identity(message: Push): OpenTelemetry.Attributes {
  return {
    "messaging.destination.partition.id": message.partition,
    "messaging.comb.transaction_id": message.transactionId,
  };
}

function inSpan<T>(
  api: Api,
  operation: string,
  queue: string | undefined,
  parent: OpenTelemetry.Context,
  options: OpenTelemetry.SpanOptions,
  run: (span: OpenTelemetry.Span) => Promise<T>,
): Promise<T> {
  const attributes = {
    "messaging.system": "comb",
    "messaging.operation.name": operation,
    "messaging.operation.type": operation === "confirm" || operation === "conclude" ? "process" : operation,
    "messaging.destination.name": queue,
    ...options.attributes,
  };
  const name = queue ? `${operation} ${queue}` : operation;
  return api.trace.getTracer("comb-worker").startActiveSpan(name, { ...options, attributes }, parent, async (span) => {
    try {
      return await run(span);
    } catch (error) {
      span.setAttribute("error.type", typeOf(error)).setStatus({ code: api.SpanStatusCode.ERROR });
      throw error;
    } finally {
      span.end();
    }
  });
}

export function hasContext(push: Push): boolean {
  return push.headers?.traceparent !== undefined;
}

/** Traces the creation of a message that is sent later. `store` receives the headers of a new trace context. */
export async function creating(push: Push, store: (context?: MessageHeaders) => Promise<void>): Promise<void> {
  const api = await installed;
  if (!api || hasContext(push)) return store();
  const options = { kind: api.SpanKind.PRODUCER, attributes: identity(push) };
  return inSpan(api, "create", push.queue, api.context.active(), options, (span) =>
    store(api.isSpanContextValid(span.spanContext()) ? inject(span.spanContext()) : undefined),
  );
}

/** Traces a push. `send` receives the headers for the messages that have no trace context yet. */
export async function sending(
  pushes: Push[],
  url: () => string,
  send: (context?: MessageHeaders) => Promise<PushResult[]>,
): Promise<PushResult[]> {
  const api = await installed;
  const [first] = pushes;
  const forwards = pushes.every(hasContext);
  // A relay would start a separate trace for each batch.
  if (!api || !first || (forwards && !api.trace.getActiveSpan())) return send();
  const options = {
    kind: api.SpanKind.PRODUCER,
    attributes: pushes.length === 1 ? identity(first) : { "messaging.batch.message_count": pushes.length },
    links: pushes
      .filter(hasContext)
      .slice(0, MAX_LINKS)
      .flatMap((push) => extract(api, push.headers) ?? [])
      .map((context) => ({ context })),
  };
  const queue = pushes.every((push) => push.queue === first.queue) ? first.queue : undefined;
  return inSpan(api, "send", queue, api.context.active(), options, async (span) => {
    try {
      const results = await send(
        !forwards && api.isSpanContextValid(span.spanContext()) ? inject(span.spanContext()) : undefined,
      );
      if (results.length === 1)
        span.setAttributes({ ...identity(first), "messaging.message.id": results[0]?.messageId });
      return results;
    } finally {
      if (span.isRecording()) {
        const { hostname, port, protocol } = new URL(url());
        span.setAttributes({
          "server.address": hostname,
          "server.port": Number(port) || (protocol === "http:" ? 80 : 443),
        });
      }
    }
  });
}

/** Traces a handler or a confirmed or failed step as a child of the message's context. Several only get links. */
export async function handling<T>(
  operation: "process" | "confirm" | "conclude",
  messages: Message[],
  attempt: number,
  run: () => Promise<T>,
): Promise<T> {
  const api = await installed;
  if (!api) return run();
  const message = messages[0]!;
  const contexts = messages.flatMap(({ headers }) => extract(api, headers) ?? []).slice(0, MAX_LINKS);
  const [context] = messages.length === 1 ? contexts : [];
  const subject =
    messages.length === 1
      ? Object.assign(identity(message), { "messaging.message.id": message.id })
      : { "messaging.destination.partition.id": message.partition, "messaging.batch.message_count": messages.length };
  const options = {
    kind: operation === "process" ? api.SpanKind.CONSUMER : api.SpanKind.INTERNAL,
    links: contexts.map((context) => ({ context })),
    attributes: Object.assign(subject, {
      "messaging.consumer.group.name": message.group === DEFAULT_GROUP ? undefined : message.group,
      "messaging.comb.attempt": attempt,
      "messaging.comb.operation_id": message.operation?.id,
    }),
  };
  const parent = context ? api.trace.setSpanContext(api.ROOT_CONTEXT, context) : api.ROOT_CONTEXT;
  return inSpan(api, operation, message.queue, parent, options, run);
}
