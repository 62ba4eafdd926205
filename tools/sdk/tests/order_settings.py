"""What the asynchronous and the synchronous order worker share: their settings and their reports."""

import asyncio
import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from comb_worker import Call, DeadLetter, NoEffect, Push, PushResult, Retry, Worker


def report(kind: str, **fields: object) -> None:
    os.write(1, f"REPORT {json.dumps({'kind': kind, **fields})}\n".encode())


def report_spans() -> Any:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult

    class Exporter(SpanExporter):
        def export(self, spans: Any) -> SpanExportResult:
            for span in spans:
                report(
                    "span",
                    name=span.name,
                    span_kind=span.kind.name.lower(),
                    trace=f"{span.context.trace_id:032x}",
                    id=f"{span.context.span_id:016x}",
                    parent=f"{span.parent.span_id:016x}" if span.parent else None,
                    links=[f"{link.context.span_id:016x}" for link in span.links],
                    error=not span.status.is_ok,
                    attributes=dict(span.attributes),
                )
            return SpanExportResult.SUCCESS

    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(Exporter()))
    trace.set_tracer_provider(provider)
    return trace.get_tracer("shop")


def checked(status: int, text: str) -> str:
    if status == 410:
        os._exit(70)
    if status != 200:
        raise OSError(text)
    return text


def found(status: int, text: str) -> list[str] | None:
    return None if status == 404 else checked(status, text).split(",")


class Settings:
    def __init__(self) -> None:
        logging.basicConfig(level=logging.INFO)
        self._options = {name: value for name, value in json.loads(sys.argv[1]).items() if value is not None}
        take = self._options.pop
        self.queue, self.provider, self.style = self._options["queue"], take("provider"), take("style")
        self.push, self.headers = take("push"), take("headers", None)
        self.tasks = json.loads(Path(path).read_text()) if (path := take("produce", None)) else None
        self._mail, self._schedule, self._delays = take("mail", False), take("schedule", None), take("delays", {})
        self.retry_for = take("retry_for", 30)
        self.relay, self.faults = take("relay", None), take("faults", None)
        self._consume, self._lookup, self._confirmed = take("consume"), take("lookup"), take("confirmed")
        self._failed, self._also = take("failed", False), take("also", [])
        self.careless_lookup = take("careless_lookup", None)
        self._context, self._tracer = take("context", False), take("trace", False) and report_spans()
        self.worker = Worker(**{name: take(name) for name in ["shutdown_timeout"] if name in self._options})

    def register(self, *, consumer: Any, handler: Any, lookup: Any, confirmed: Any, failed: Any) -> None:
        if self._mail:
            self.worker.consume("mail", group="sender", lease=2)(consumer)
        if self._schedule:
            self.worker.schedule(**self._schedule, **self._options)(consumer)
            return
        for each in [{"consume": self._consume}, *self._also]:
            options = self._options | each
            if options.pop("consume"):
                self.worker.consume(**options)(consumer)
                continue
            effect = self.worker.effect(decode=lambda order: order["id"], **options)(handler)
            if self._confirmed:
                effect.confirmed(confirmed)
            if self._failed:
                effect.failed(failed)
            if self._lookup:
                effect.lookup(lookup)

    def span(self, name: str) -> contextlib.AbstractContextManager[object]:
        return self._tracer.start_as_current_span(name) if self._tracer else contextlib.nullcontext()

    def enter(self, stage: str) -> None:
        if self._context:
            call = Call.current()
            fields = {name: getattr(call.message, name, None) for name in ("queue", "partition", "data")}
            fields["transaction_id"] = call.message and call.message.transaction_id
            fields |= {name: getattr(call, name) for name in ("headers", "attempt", "remaining")}
            report("context", stage=stage, **fields)
        if stage == "handler":
            with self.span("charge"):
                pass

    def outcome(self, status: int, text: str, is_job: bool) -> Any:
        if status == 429:
            raise (Retry if is_job else NoEffect)("busy", retry_after=float(text))
        if status == 402:
            raise DeadLetter("declined") if is_job else NoEffect("declined", permanent=True)
        if status == 418:
            raise asyncio.CancelledError
        if status == 417:
            return {"exception": OSError("returned"), "iterator": (each for each in text), "number": 402}[text]
        if status == 423:
            result, path = text.split(" ", 1)
            while not os.path.exists(path):
                time.sleep(0.02)
            return result
        return checked(status, text)

    @contextlib.contextmanager
    def own_daemon(self) -> Iterator[tuple[Any, list[Any]]]:
        """Yields a daemon with the orders, and the faults. Afterwards it reports the daemon's state."""
        from comb_worker import testing

        with testing.Daemon() as daemon:
            for order in self.push:
                daemon.client.push(self.queue, order, headers=self.headers, delay=self._delays.get(order["id"]))
            yield daemon, [getattr(testing, name)() for name in self.faults]
            states = sorted(operation["state"] for operation in daemon.operations(self.queue))
            report("idle", states=states, dead_letters=len(daemon.dead_letters(self.queue)))


def conclude(claim: Any, status: int, text: str) -> Any:
    if status == 200:
        return claim.confirm(text)
    return claim.deny("declined") if status in (402, 429) else claim.unknown("lost")


def start_push(client: Any, call: dict[str, Any]) -> Any:
    messages = [each | {"at": each["at"] and datetime.fromtimestamp(each["at"], UTC)} for each in call["messages"]]
    if call["cancel"]:
        return client.cancel(messages[0]["queue"], messages[0]["transaction_id"], call["cancel"].get("partition"))
    messages = [{name: value for name, value in each.items() if value is not None} for each in messages]
    return client.push(**messages[0]) if len(messages) == 1 else client.push_many(Push(**each) for each in messages)


def report_push(call: dict[str, Any], outcome: PushResult | list[PushResult] | bool | Exception) -> None:
    if isinstance(outcome, Exception):
        error = "cancelled" if isinstance(outcome, TimeoutError) else getattr(outcome, "code", str(outcome))
        stored = [each is not None for each in getattr(outcome, "results", None) or []]
        report("push", id=call["id"], error=error, stored=stored)
        return
    if isinstance(outcome, bool):
        report("push", id=call["id"], cancelled=outcome)
        return
    results = outcome if isinstance(outcome, list) else [outcome]
    rows = [{"id": each.message_id, "offset": each.offset, "duplicate": each.duplicate} for each in results]
    for row, each in zip(rows, results, strict=True):
        row |= {"partition": each.partition, "due": each.deliver_at and each.deliver_at.timestamp()}
    report("push", id=call["id"], results=rows)
