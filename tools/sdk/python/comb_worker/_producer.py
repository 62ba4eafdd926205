"""Sends the requests of a `Schedule`, for the tasks of an event loop or the threads of a process."""

import asyncio
import contextlib
import contextvars
import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping

from ._delays import MAX_OPERATIONS, TIMERS_PATH, delayed_result, is_delayed, push_operation
from ._errors import CombError, Rejected, Unavailable
from ._messages import Json, Push, PushResult, assembled
from ._schedule import SLOW_SECONDS, Channel, Entry, Outcome, Schedule
from ._shards import MapChanged, Route, ShardMap
from ._tracing import with_context
from ._transport import CONNECT_SECONDS, RESPONSE_SECONDS, Transport, encode

# A resend that meets a full queue keeps its turn for this long, which limits the rate of such requests.
REST_SECONDS = 0.05

Stored = PushResult | CombError


def _items(pushes: list[Push], context: Mapping[str, str]) -> str:
    items = []
    for each in pushes:
        name = each.transaction_id
        item = {"queue": each.queue, "partition": each.partition, "transactionId": name, "payload": each.data}
        if is_delayed(each):
            item = push_operation(each)
        if each.headers or context:
            item["headers"] = with_context(each, context)
        items.append(item)
    return encode(items)[1:-1]


def _result(push: Push, item: Json) -> PushResult:
    if is_delayed(push):
        return delayed_result(push, item)
    fields = {
        "message_id": item["message_id"],
        "transaction_id": item["transaction_id"],
        "offset": -1 if item["offset"] is None else item["offset"],
        "duplicate": item["status"] == "duplicate",
        "payload_differs": bool(item.get("payloadDiffers")),
        "partition": item.get("partition") or push.partition or "Default",
        "deliver_at": None,
    }
    return assembled(PushResult, fields)


def _divide(pushes: list[Push], plan: ShardMap) -> dict[tuple[int, bool], dict[int, Push]]:
    """The messages with their indexes, by shard and by whether their ids chose it."""
    parts: dict[tuple[int, bool], dict[int, Push]] = {}
    for index, push in enumerate(pushes):
        rule = plan.rule(push.queue)
        place = rule.owner(push.partition, push.transaction_id), rule.routes_by_id(push.partition)
        parts.setdefault(place, {})[index] = rule.with_routed_id(push)
    return parts


class Producer(ABC):
    """Sends either delayed messages or immediate ones, because they have different routes."""

    def __init__(self, transport: Transport, retry_for: float, delayed: bool) -> None:
        self._transport, self._retry_for, self._delayed = transport, retry_for, delayed
        self._schedule = Schedule(self._start, self._notify, MAX_OPERATIONS if delayed else None)
        # Reentrant, because the garbage collector may close an abandoned call at any point.
        self._lock = threading.RLock()

    @abstractmethod
    def _start(self, entry: Entry, channel: Channel) -> None: ...

    @abstractmethod
    def _notify(self, entry: Entry, outcome: Outcome) -> None: ...

    @abstractmethod
    async def _submit(self, entry: Entry, token: str | None, alone: bool) -> Outcome: ...

    def store(self, pushes: list[Push], context: Mapping[str, str]) -> Awaitable[list[Stored]]:
        """Stores the messages of one call, with the trace context `context`. The caller must await this at once."""
        plan, resend_until = self._transport.map, time.monotonic() + self._retry_for
        if plan.rules:
            return self._store_parts(pushes, context, resend_until)
        ids, items = [(it.queue, it.partition, it.transaction_id) for it in pushes], _items(pushes, context)
        with self._lock:
            entry = self._schedule.add(ids, items, resend_until)
        entry.plan = plan
        return self._store_part(entry, pushes, context)

    async def _store_parts(
        self, pushes: list[Push], context: Mapping[str, str], resend_until: float, earlier: Entry | None = None
    ) -> list[Stored]:
        """Sends each shard's part on its own.

        `earlier` is the call as it was routed with an outdated map. The parts take its position in their partitions.
        """
        parts, entries = _divide(pushes, plan := self._transport.map), list[Entry]()
        messages = [list(part.values()) for part in parts.values()]
        encoded = [_items(each, context) for each in messages]
        try:
            with self._lock:
                for (shard, by_id), own, items in zip(parts, messages, encoded, strict=True):
                    # Messages that are routed by their ids have no order, and must not wait for another shard.
                    ids = [(it.queue, f"Default-{shard}" if by_id else it.partition, it.transaction_id) for it in own]
                    entries.append(entry := self._schedule.add(ids, items, resend_until, None if by_id else earlier))
                    entry.shard, entry.plan = shard, plan
                if earlier:
                    self._schedule.remove(earlier)
            works = [self._store_part(entry, own, context) for entry, own in zip(entries, messages, strict=True)]
            outcomes = await self._transport.gather(works)
        except BaseException:
            with self._lock:
                for entry in entries:
                    entry.resend_until = 0
                    self._schedule.remove(entry)
            raise
        stored: dict[int, Stored] = {}
        for part, outcome in zip(parts.values(), outcomes, strict=True):
            stored.update(zip(part, outcome if isinstance(outcome, list) else [outcome] * len(part), strict=True))
        return [stored[index] for index in range(len(pushes))]

    async def _store_part(self, entry: Entry, pushes: list[Push], context: Mapping[str, str]) -> list[Stored]:
        transport, failures = self._transport, 0
        try:
            while True:
                try:
                    # The token function may depend on the caller's context.
                    outcome = await self._submit(entry, await transport.token(), failures > 0)
                    if isinstance(outcome, Exception):
                        raise outcome
                    return list(map(_result, pushes, outcome))
                except MapChanged:
                    return await self._store_parts(pushes, context, entry.resend_until, entry)
                except CombError as error:
                    if context and isinstance(error, Rejected) and error._reason == "bad_headers":
                        # Tracing must not fail a push that is valid without it.
                        entry.items, context = _items(pushes, {}), {}
                        continue
                    never_fits = isinstance(error, Rejected) and error._never_fits
                    if never_fits or not transport.may_resend(error) or time.monotonic() >= entry.resend_until:
                        return [error] * len(pushes)
                    transport.warn(error, entry.shard)
                failures += 1
                await transport.back_off(failures)
        finally:
            with self._lock:
                self._schedule.remove(entry)

    def _check(self, entry: Entry) -> None:
        """Lets a waiting call pass a slow request. Ends it when a request of its own would have timed out."""
        urls = entry.plan.urls[entry.shard] or self._transport.deployment.configured.urls
        limit = entry.resend_until + (CONNECT_SECONDS + RESPONSE_SECONDS) * len(urls)
        with self._lock:
            if time.monotonic() < limit:
                self._schedule.offer(entry)
            else:
                self._schedule.remove(entry)
                shard = f"shard {entry.shard}: " if entry.plan.rules else ""
                self._notify(entry, Unavailable(f"{shard}no response from {', '.join(urls)}: timed out"))

    async def _send(self, channel: Channel) -> None:
        with self._lock:
            request = self._schedule.take(channel)
        outcome: Outcome = Unavailable("the request was interrupted")
        try:
            if request.entries:
                path, name = (TIMERS_PATH, "operations") if self._delayed else ("/api/v1/push", "items")
                body = (f'{{"{name}":[' + ",".join([entry.items for entry in request.entries]) + "]}").encode()
                oldest = min((entry.plan for entry in request.entries), key=lambda plan: plan.version)
                route = Route(channel.shard, oldest, {partition.key[0] for partition in request.partitions})
                # A small push on a dead connection must fail in time for a resend.
                limit = RESPONSE_SECONDS / (3 if len(body) < 2**20 else 1)
                results = await self._transport.send(
                    "POST", path, body, retry_for=0, route=route, token=channel.token, limit=limit
                )
                if self._delayed:
                    results = results["results"]
                if not isinstance(results, list) or len(results) != request.messages:
                    raise Rejected(201, "error", "unexpected response to a push; check that the URL leads to Comb")
                outcome = results
        except MapChanged as change:
            outcome = change
        except CombError as error:
            outcome = error
            if isinstance(error, Rejected) and error.status == 429 and request.is_early_resend():
                await self._transport._sleep(REST_SECONDS)
        finally:
            with self._lock:
                self._schedule.finish(request, outcome)


class AsyncProducer(Producer):
    """Each request is a task of its own, so that it outlives a cancelled caller."""

    def __init__(self, transport: Transport, retry_for: float, delayed: bool) -> None:
        super().__init__(transport, retry_for, delayed)
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Entry, tuple[asyncio.Future[Outcome], contextvars.Context]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def _start(self, entry: Entry, channel: Channel) -> None:
        # An eager task would enter the schedule again. The callback also lets the callers that are runnable join.
        if not self._loop.is_closed():
            self._loop.call_soon(self._spawn, channel, context=self._waiting[entry][1])

    def _spawn(self, channel: Channel) -> None:
        if channel.ready:
            self._tasks.add(task := self._loop.create_task(self._send(channel)))
            task.add_done_callback(self._tasks.discard)
        else:
            channel.busy_until = 0

    def _notify(self, entry: Entry, outcome: Outcome) -> None:
        if (waiter := self._waiting.get(entry)) and not (waiter[0].done() or self._loop.is_closed()):
            waiter[0].set_result(outcome)

    def _check_all(self) -> None:
        self._timer = self._loop.call_later(SLOW_SECONDS, self._check_all) if self._waiting else None
        for entry in self._waiting:
            self._check(entry)

    async def _submit(self, entry: Entry, token: str | None, alone: bool) -> Outcome:
        future: asyncio.Future[Outcome] = self._loop.create_future()
        self._waiting[entry] = future, contextvars.copy_context()
        self._timer = self._timer or self._loop.call_later(SLOW_SECONDS, self._check_all, context=contextvars.Context())
        try:
            self._schedule.submit(entry, token, alone)
            return await future
        finally:
            del self._waiting[entry]


class BlockingProducer(Producer):
    """One of the waiting threads sends each request."""

    def __init__(self, transport: Transport, retry_for: float, delayed: bool) -> None:
        super().__init__(transport, retry_for, delayed)
        self._waiting: dict[Entry, queue.SimpleQueue[Channel | Outcome]] = {}

    def _start(self, entry: Entry, channel: Channel) -> None:
        self._notify(entry, channel)

    def _notify(self, entry: Entry, outcome: Channel | Outcome) -> None:
        if (events := self._waiting.get(entry)) is not None:
            events.put(outcome)

    async def _submit(self, entry: Entry, token: str | None, alone: bool) -> Outcome:
        events = self._waiting[entry] = queue.SimpleQueue()
        try:
            with self._lock:
                self._schedule.submit(entry, token, alone)
            while True:
                with contextlib.suppress(queue.Empty):
                    while isinstance(event := events.get(timeout=SLOW_SECONDS), Channel):
                        await self._send(event)
                    return event
                self._check(entry)
        finally:
            del self._waiting[entry]
