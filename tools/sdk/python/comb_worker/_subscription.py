"""What consumers and effects share: the session of a worker, and the handling of a batch."""

import asyncio
import contextlib
import copy
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Self, TypeVar
from urllib.parse import urlencode

from ._calls import Call
from ._errors import CombError, ConfigurationError, Failure, Rejected, check_seconds
from ._intake import BRIEF_SECONDS, DRAIN_SECONDS, POLL_SECONDS, Intake, until
from ._keeper import Keeper
from ._leases import Batch, Finished, Lease, condensed
from ._logs import FailureLog, label, log
from ._messages import MAX_BACKOFF_SECONDS, Json, Message, ack_item
from ._pace import Pace
from ._pops import RETURN_SECONDS
from ._runner import Interrupted, Runner
from ._shards import Route
from ._tracing import handling, is_traced
from ._transport import RESPONSE_SECONDS, SHARD_0, Transport, is_transient, segment

T = TypeVar("T")

# The delay after a rejected ack, because the same batch may be rejected again.
REJECTED_SECONDS = 0.1
STEPS_PATH = "/api/v1/operations/batch"
PREVIEW_PATH = "/api/v1/configure/preview"
# The daemon's limit on expired leases if `maxDeliveries` is not set.
DEFAULT_DELIVERIES = 20
# The next poll meets these errors too, and handles them.
LEFT_TO_POLL = ("queue_not_configured", "wrong_shard", "group_deleted", "registration_lost")
# The worker expects these rejections of a step.
EXPECTED = ("group_paused", "rate_limited")

Intercept = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Receives the queue and the call of a handler, so that a test can inject a fault."""


class SimulatedCrash(BaseException):
    """Ends a batch's lease without reporting anything."""


@dataclass(frozen=True)
class Session:
    """One run of a worker. A subscription has a copy for each of its shards."""

    transport: Transport
    stopping: asyncio.Event
    intake: Intake
    runner: Runner
    keeper: Keeper
    intercept: Intercept | None = None
    log_failure: FailureLog = field(default_factory=FailureLog)
    aborted: asyncio.Future[CombError] = field(default_factory=asyncio.Future)
    started_at: float = field(default_factory=time.monotonic)
    route: Route = SHARD_0
    try_seconds: float = RESPONSE_SECONDS
    """The deadline of each try of a request, which is well within the lease."""
    waiting: Callable[[Awaitable[Any]], Awaitable[Any]] = field(default_factory=lambda: lambda response: response)
    """Wraps the wait for a response, so that an unavailable shard does not keep a handler's slot."""

    def fail(self, error: CombError) -> None:
        """Makes the worker finish its running calls, and raise this error."""
        self.runner.error = self.runner.error or error
        self.stopping.set()

    def abort(self, error: CombError) -> None:
        """Makes the worker raise this error without waiting for its handlers."""
        self.stopping.set()
        if not self.aborted.done():
            self.aborted.set_result(error)

    async def deliver(
        self, handle: Call, function: Callable[..., Any], *arguments: object, span: str = "process", wait: bool = True
    ) -> Any:
        """Calls a function for a message. With `wait`, an overdue thread keeps the partition until it ends."""
        message = handle.message
        assert message
        run = partial(self.runner.call, handle, function, *arguments, wait=wait)
        with handling(span, handle._messages or [message], handle.attempt):
            return await (self.intercept(message.queue, run) if self.intercept and span == "process" else run())

    async def request(self, method: str, path: str, body: object = None) -> Any:
        send = partial(self.transport.request, retry_for=math.inf, route=self.route, limit=self.try_seconds, grows=True)
        return await self.waiting(send(method, path, body))

    async def try_once(self, path: str, body: Json) -> Any:
        """Posts a request for which the caller has a fallback. Returns None if it fails."""
        send = partial(self.transport.request, retry_for=0, route=self.route, limit=self.try_seconds)
        with contextlib.suppress(CombError):
            return await send("POST", path, body)

    async def may_start(self, lease: Lease) -> bool:
        """Whether the group's pause and rate limit allow a call that records no attempt."""
        if time.monotonic() < lease.permitted_until:
            return True
        try:
            permit = await self.waiting(self.until_stopped(self.request("GET", f"/api/v1/lease/{lease.id}/permit")))
        except Rejected:  # the report will meet the same rejection
            return True
        if permit:
            lease.permit(permit)
        return bool(permit and permit["granted"])

    async def steps(self, steps: list[Json]) -> list[Json]:
        return list((await self.request("POST", STEPS_PATH, {"steps": steps}))["results"])

    async def until_stopped(self, work: Coroutine[Any, Any, T]) -> T | None:
        """Runs `work`, but cancels it and returns None when the worker stops."""
        return await until(self.stopping, work)


@dataclass(frozen=True)
class Options:
    queue: str
    group: str
    concurrency: int
    batch: int | None
    lease: int
    backoff: float | None
    start: str | None

    def __post_init__(self) -> None:
        segment(self.queue)
        batch = 1 if self.batch is None else self.batch
        for name, value in (("concurrency", self.concurrency), ("batch", batch), ("lease", self.lease)):
            if not isinstance(value, int) or value < 1:
                raise ConfigurationError(f"{name} is {value!r}; use a whole number of at least 1")
        if self.backoff is not None:
            check_seconds("backoff", self.backoff, 0)
        if self.start not in (None, "all", "new"):
            raise ConfigurationError(f"start is {self.start!r}; use 'all' or 'new'")

    def for_test(self) -> "Options":
        return replace(self, backoff=0, start="all")


def log_rejected_steps(steps: list[Json], results: list[Json]) -> None:
    for step, result in zip(steps, results, strict=True):
        is_status = step["step"] == "conclude" and result.get("code") == "invalid_result"
        if not (result["success"] or is_status or result.get("code") in EXPECTED):
            log.warning("operation %s: %s was rejected: %s", step["operationId"], step["step"], result["error"])


def log_unrecorded(steps: list[Json]) -> None:
    for step in steps:
        if step["step"] == "confirm":
            log.error("operation %s: result %r may be unrecorded", step["operationId"], step["resultId"])


class Subscription(ABC):
    """A handler for one queue and consumer group."""

    reserves = False
    starts_in_background = False
    """The start of the worker does not wait for a daemon that is down."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.batches_started = self.batches_ended = 0
        self.finished = Finished(max(2 * options.lease, MAX_BACKOFF_SECONDS))
        self.pace = Pace(options.batch)
        self.other_groups: list[str] = []
        self.registration = ""

    def pop_size(self) -> int:
        """The maximum number of messages in the next pop."""
        return self.pace.size if self.shares_leases() else self.pace.minimum

    def to_send(self, acks: list[Json]) -> list[Json]:
        """The acks of one batch that the daemon needs. Under a contract, it judges each message."""
        return acks if self.reserves else condensed(acks)

    def _query(self) -> Json:
        options = self.options
        query: Json = {"consumerGroup": options.group, "batch": self.pop_size(), "leaseSeconds": options.lease}
        flags = ["hints", *(["reserve"] if self.reserves else ["retryPerMessage", "acceptExpired"])]
        return query | dict.fromkeys(flags + ["longRetries"] * (options.backoff is None), "true")

    def path(self, partition: str = "") -> str:
        """The path of ack-and-pop. It does not wait for messages."""
        place = segment(self.options.queue) + (f"/partition/{segment(partition)}" if partition else "")
        return f"/api/v1/ack-and-pop/queue/{place}?{urlencode(self._query())}&registration={self.registration}"

    def declaration(self) -> Json:
        """What the daemon needs in order to register this worker."""
        return {"otherGroups": self.other_groups}

    @abstractmethod
    def for_test(self, call_timeout: float) -> "Subscription":
        """A copy without the delays that production needs."""

    @abstractmethod
    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        """Processes the batch's next message, or several, and adds the outcomes. Returns whether the rest may follow."""

    def for_shard(self) -> Self:
        """A copy that is prepared separately."""
        return copy.copy(self)

    async def prepare(self, session: Session, registered: Json) -> None:  # noqa: B027
        """Runs with the daemon's response to the registration, before the first pop from a shard."""

    def stopped(self) -> None:  # noqa: B027
        """Runs when the worker has ended."""

    def reported(self, batch: Batch) -> None:  # noqa: B027
        """Runs when the outcomes of a batch are durable."""

    def is_paused(self) -> bool:
        return False

    def shares_leases(self) -> bool:
        """Whether the next pop may take several partitions."""
        return True

    async def release(self, session: Session, message: Message) -> None:  # noqa: B027
        """Ends a shared lease in the partition of this message only, if that is possible."""

    def pop_path(self) -> str:
        return self.path()

    async def wait_to_pop(self) -> tuple[str, int]:
        """Delays the next poll while the subscription is paused, and returns its path and its wait."""
        return self.path(), POLL_SECONDS

    def tasks(self, session: Session) -> list[Coroutine[Any, Any, None]]:
        """The work that runs beside the dispatcher."""
        return []

    def nack(self, message: Message, failure: Failure) -> Json:
        if failure.permanent:
            return ack_item(message, "dlq", str(failure))
        delay = self.backoff(message) if failure.retry_after is None else failure.retry_after
        return ack_item(message, "failed", str(failure), delay)

    def backoff(self, message: Message) -> float | None:
        """The delay after a failure, or None if the daemon chooses it."""
        return None if self.options.backoff is None else self.delay(message)

    def delay(self, message: Message) -> float:
        first = 1 if self.options.backoff is None else self.options.backoff
        return min(first * 2.0 ** min(message.delivery_attempt - 1, 16), max(first, MAX_BACKOFF_SECONDS))

    def lease_of(self, session: Session, response: Json, sent_at: float) -> Lease:
        """The lease of a pop. The keeper renews it until it is removed from there."""
        alone = response.get("alone", False)
        lease = Lease(response["pop"]["leaseId"], is_suspect=alone or "expired" in response, runs_alone=alone)
        lease.renewed_at = session.keeper.arrival(sent_at)
        lease.permit(response)
        session.keeper.leases[lease] = self, replace(session, waiting=lambda response: response)
        return lease

    def check_report(self, response: Json) -> float:
        """Logs the failures in the response to a report, and returns the time to wait. Raises a permanent one."""
        if rejected := next((ack for ack in response["acks"] if not ack["success"]), None):
            log.warning("the ack of %r was rejected: %s", rejected["transactionId"], rejected["error"])
        if error := response.get("popError"):
            rejection = Rejected(error["status"], error["code"], error["error"])
            if rejection.code in LEFT_TO_POLL:
                return REJECTED_SECONDS
            if not is_transient(rejection.status):
                raise rejection
            log.warning("cannot pop from %r: %s", self.options.queue, rejection)
            return 1
        return REJECTED_SECONDS if rejected and not self.reserves else 0  # an effect delays only the release

    async def handle_all(self, session: Session, batch: Batch) -> None:
        first, intake = batch.messages[0], session.intake
        is_separated = batch.lease.runs_alone or (batch.lease.is_suspect and time.monotonic() >= intake.parallel_until)
        if not (is_separated and intake.is_open):
            await self._handle_each(session, batch, lambda: intake.is_open)
        elif not intake.takes_suspect:
            batch.hand_back(first, delay=1)
        else:
            log.warning("running %s alone, because its lease has expired", label(first))
            async with intake.closed():
                await self._handle_suspect(session, batch)

    async def _handle_suspect(self, session: Session, batch: Batch) -> None:
        intake, is_brief = session.intake, not batch.lease.runs_alone
        if not (is_brief or self.reserves) and await self._is_near_limit(session, batch.messages[0]):
            await self._handle_in_empty_worker(session, batch)
            return
        seconds = DRAIN_SECONDS if self.reserves else intake.separation(batch.messages[0].delivery_attempt)
        seconds = BRIEF_SECONDS if is_brief else seconds
        await intake.drain(int(self.reserves), seconds)

        def end_head_start() -> None:
            intake.reopen(self.options.lease)
            if is_brief and not batch.lease.has_finished_one:
                intake.parallel_until = time.monotonic() + self.options.lease

        with contextlib.ExitStack() as timers:
            if is_brief or not self.reserves:  # each crash costs an effect a failure, and its timeout limits the wait
                timers.callback(asyncio.get_running_loop().call_later(seconds, end_head_start).cancel)
            await self._handle_each(session, batch, lambda: not session.stopping.is_set())

    async def _is_near_limit(self, session: Session, message: Message) -> bool:
        """Whether this may be its last delivery. `delivery_attempt` omits one that it shared with earlier messages."""
        try:
            queue = await session.request("POST", PREVIEW_PATH, {"queue": message.queue, "options": {}})
        except Rejected:
            return True
        limit = queue["options"].get("maxDeliveries", DEFAULT_DELIVERIES) or math.inf
        return bool(message.delivery_attempt + 1 >= limit)

    async def _handle_in_empty_worker(self, session: Session, batch: Batch) -> None:
        """Any other handler may kill the process, so the batch is not leased while one runs."""
        with contextlib.ExitStack() as renewals:
            if session.intake.held > 1:
                batch.hand_back(first := batch.messages[0])
                batch.lease.is_ending = True
                await self._send_acks(session, batch)
                if not await session.intake.empty():
                    return
                sent_at, path = time.monotonic(), f"{self.path(first.partition)}&wait=true&timeout=500"
                try:
                    response = await session.request("POST", path, {})
                except Rejected:  # the next poll meets the same rejection
                    return
                if not (messages := Message.parse_all(response["pop"], first.queue)):
                    return
                batch = Batch(messages, lease=self.lease_of(session, response, sent_at))
                renewals.callback(session.keeper.leases.pop, batch.lease)
            await self._handle_each(session, batch, lambda: not session.stopping.is_set())
            await self._send_acks(session, batch)

    async def _send_acks(self, session: Session, batch: Batch) -> None:
        acks, batch.is_flushing = batch.unreported(batch.acks), True
        response = await session.request("POST", self.path(), {"acknowledgments": self.to_send(acks), "pop": False})
        self.finished.settle(acks, response["acks"])
        self.check_report(response)
        batch.acks, batch.is_flushing = [], False

    async def _handle_each(self, session: Session, batch: Batch, may_continue: Callable[[], bool]) -> None:
        lease, size, started = batch.lease, len(batch.messages), time.monotonic()
        batch.is_traced = is_traced(batch.messages)
        try:
            while batch.completed < size:
                message = batch.messages[batch.completed]
                if lease.is_suspect and batch.acks and not self.reserves:
                    # The next message may kill the process again, which must not repeat the finished ones.
                    await self._send_acks(session, batch)
                # After a stall, another worker may have the partition.
                is_lost = (now := time.monotonic()) > lease.renewed_at + self.options.lease or batch.is_lost
                if not may_continue() or lease.is_ending or is_lost:
                    batch.hand_back(message)
                    break
                if self.pace.is_surplus(size, now - started):
                    batch.hand_back(message, RETURN_SECONDS)
                    break
                if not await self.handle(session, batch, message):
                    break
        except Interrupted:
            batch.hand_back(batch.messages[batch.completed], RETURN_SECONDS)
        except SimulatedCrash:
            # Without a contract, only an ack can end the lease.
            self.finished.settle(batch.acks, [{"success": True}] * len(batch.acks))
            batch.acks = [] if self.reserves else [ack_item(batch.messages[0], "retry")]
            batch.steps, batch.crashed = [], True
