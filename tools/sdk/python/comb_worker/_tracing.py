"""OpenTelemetry spans, and W3C trace context in message headers. Without OpenTelemetry, nothing is recorded.

The spans are `send`, `create` (an outbox row), `process`, `confirm` and `conclude` (the failed step), each followed by
the queue's name. They have the standard `messaging.*` attributes, and `messaging.comb.transaction_id`, `.attempt` and
`.operation_id`. Pops, acks and lookups have no span. A message keeps a `traceparent` that it already has, and is sent
without the added headers if the daemon rejects them.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from ._messages import Json, Message, Push, PushResult

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    INSTALLED = False
else:
    INSTALLED = True
    _TRACER, _W3C = trace.get_tracer("comb-worker"), TraceContextTextMapPropagator()

# The default limit of the OpenTelemetry SDK.
MAX_LINKS = 128
_UNTRACED = contextlib.nullcontext()


def is_active() -> bool:
    """False if a span would record and propagate nothing. Even such a span costs more than a combined push."""
    return INSTALLED and (
        type(trace.get_tracer_provider()) is not trace.ProxyTracerProvider
        or trace.get_current_span() is not trace.INVALID_SPAN
    )


def is_traced(messages: Sequence[Message]) -> bool:
    """Whether a span for one of these messages would record or propagate anything."""
    return INSTALLED and (is_active() or any("traceparent" in each.headers for each in messages))


def _links(carriers: Sequence[Mapping[str, str]]) -> "list[trace.Link]":
    spans = (trace.get_current_span(_W3C.extract(each, Context())).get_span_context() for each in carriers[:MAX_LINKS])
    return [trace.Link(span) for span in spans if span.is_valid]


def _current_headers() -> dict[str, str]:
    headers: dict[str, str] = {}
    _W3C.inject(headers)
    return headers


def _identity(message: Push | Message) -> Json:
    return {
        "messaging.destination.partition.id": message.partition,
        "messaging.comb.transaction_id": message.transaction_id,
    }


@contextlib.contextmanager
def _span(
    operation: str,
    queue: str,
    kind: "trace.SpanKind",
    attributes: Json,
    links: "Sequence[trace.Link]" = (),
    parent: "Context | None" = None,
) -> "Iterator[trace.Span]":
    common = {
        "messaging.system": "comb",
        "messaging.operation.name": operation,
        "messaging.operation.type": "process" if operation in ("confirm", "conclude") else operation,
        "messaging.destination.name": queue,
    }
    present = {name: value for name, value in (common | attributes).items() if value}
    name = f"{operation} {queue}" if queue else operation
    # The text of an exception may contain payload data, so only its type is recorded.
    with _TRACER.start_as_current_span(
        name, parent, kind, present, links, record_exception=False, set_status_on_exception=False
    ) as span:
        try:
            yield span
        except BaseException as error:
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(trace.StatusCode.ERROR)
            raise


def with_context(push: Push, context: Mapping[str, str]) -> dict[str, str]:
    """The headers to store. A message that already has a trace context keeps it."""
    return dict(push.headers) if "traceparent" in push.headers else {**push.headers, **context}


@contextlib.contextmanager
def creating(push: Push) -> Iterator[dict[str, str]]:
    """Traces the creation of a message that is sent later. Yields its headers."""
    if not INSTALLED or "traceparent" in push.headers:
        yield dict(push.headers)
        return
    with _span("create", push.queue, trace.SpanKind.PRODUCER, _identity(push)):
        yield with_context(push, _current_headers())


@contextlib.contextmanager
def sending(pushes: Sequence[Push], url: str, stored: Sequence[PushResult]) -> Iterator[dict[str, str]]:
    """Traces a push, and yields the headers of its context. The block adds the daemon's results to `stored`."""
    traced = [push.headers for push in pushes if "traceparent" in push.headers]
    forwards = len(traced) == len(pushes)
    # A relay would start a separate trace for each batch.
    if not INSTALLED or (forwards and not trace.get_current_span().get_span_context().is_valid):
        yield {}
        return
    server, first = urlsplit(url), pushes[0]
    attributes = _identity(first) if len(pushes) == 1 else {"messaging.batch.message_count": len(pushes)}
    attributes |= {"server.address": server.hostname, "server.port": server.port}
    queue = first.queue if all(push.queue == first.queue for push in pushes) else ""
    with _span("send", queue, trace.SpanKind.PRODUCER, attributes, _links(traced)) as span:
        yield _current_headers()
        if len(stored) == 1:
            span.set_attribute("messaging.message.id", stored[0].message_id)


def handling(operation: str, messages: Sequence[Message], attempt: int) -> contextlib.AbstractContextManager[object]:
    """Traces a handler ("process") or a step ("confirm", "conclude") as a child of the message's context.

    The span of several messages has no parent, and only links to their contexts.
    """
    message = messages[0]
    if not is_traced(messages):
        return _UNTRACED
    attributes = {
        "messaging.consumer.group.name": "" if message.group == "__QUEUE_MODE__" else message.group,
        "messaging.comb.attempt": attempt,
        "messaging.comb.operation_id": message.operation.get("id"),
    }
    if len(messages) == 1:
        attributes |= _identity(message) | {"messaging.message.id": message.id}
    else:
        attributes["messaging.destination.partition.id"] = message.partition
        attributes["messaging.batch.message_count"] = len(messages)
    kind = trace.SpanKind.CONSUMER if operation == "process" else trace.SpanKind.INTERNAL
    parent = _W3C.extract(message.headers if len(messages) == 1 else {}, Context())
    return _span(operation, message.queue, kind, attributes, _links([each.headers for each in messages]), parent)
