"""A thread that renews leases and reports finished work, whatever the handlers do to their event loop."""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator
from contextvars import copy_context
from typing import TYPE_CHECKING

from ._errors import CombError
from ._leases import Batch, Lease
from ._logs import log
from ._runner import STUCK_SECONDS, Runner
from ._shards import MapChanged
from ._signals import EXIT_SECONDS, exit_later, handles_signals
from ._threads import location
from ._transport import AsyncTransport

if TYPE_CHECKING:
    from ._subscription import Session, Subscription

TICK_SECONDS = 0.1
# If the event loop is blocked for this long, the reports that it has begun are sent from here too.
TAKEOVER_SECONDS = 0.5
BLOCKED_SECONDS = CLOSE_SECONDS = 1
REPORT_INTERVAL_SECONDS = 60


class Keeper:
    def __init__(self, transport: AsyncTransport, runner: Runner, stopping: asyncio.Event) -> None:
        self._transport, self._runner, self._stopping = transport, runner, stopping
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        self.leases: dict[Lease, tuple[Subscription, Session]] = {}
        self._beat_at = time.monotonic()
        self._stall = (0.0, 0.0)
        """The start and the end of the latest time in which the event loop did not run."""
        self._overdue = self._next_warning = 0.0
        self._is_closed = False

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._beat()
        thread = threading.Thread(target=copy_context().run, args=[self._run], name="comb-keeper", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._is_closed, deadline = True, time.monotonic() + CLOSE_SECONDS
            while thread.is_alive() and time.monotonic() < deadline:
                await asyncio.sleep(0.005)

    def arrival(self, sent_at: float) -> float:
        """The earliest time at which a response that is read now can have arrived."""
        (start, end), now = self._stall, time.monotonic()
        return max(sent_at, start if now < end + BLOCKED_SECONDS else min(now, self._beat_at))

    def _beat(self) -> None:
        (start, end), now = self._stall, time.monotonic()
        if now > self._beat_at + BLOCKED_SECONDS:
            self._stall = start if self._beat_at < end + BLOCKED_SECONDS else self._beat_at, now
        self._beat_at = now
        if not self._is_closed:
            self._loop.call_later(TICK_SECONDS / 2, self._beat)

    def _run(self) -> None:
        self._transport.borrow_tokens_from(self._loop)
        asyncio.run(self._serve())

    async def _serve(self) -> None:
        """A lease or batch that ends within a tick costs nothing here."""
        tasks: dict[Lease | Batch, asyncio.Task[None]] = {}
        while not self._is_closed:
            previous, tasks = tasks, {}
            for lease, owner in self.leases.copy().items() if self._check_loop() else ():
                tasks[lease] = previous.get(lease) or asyncio.create_task(self._renew(lease, *owner))
                for batch in lease.batches.copy():
                    tasks[batch] = previous.get(batch) or asyncio.create_task(self._report(batch, *owner))
            for ended in previous.keys() - tasks.keys():
                previous[ended].cancel()
            await asyncio.sleep(TICK_SECONDS)

    @property
    def _blocked_for(self) -> float:
        return time.monotonic() - self._beat_at

    def _check_loop(self) -> bool:
        """Whether leases are still worth keeping. It counts ticks, because the process may have been suspended."""
        if self._blocked_for < BLOCKED_SECONDS:
            self._overdue = 0
            return True
        calls, had_hope = self._runner.running(), self._overdue < STUCK_SECONDS
        if not any(handle.remaining for handle in calls.values()):
            self._overdue += TICK_SECONDS
        if calls and time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + REPORT_INTERVAL_SECONDS
            log.warning(
                "the event loop has been blocked for over %g s, which delays other handlers and their timeouts; "
                "define a handler that blocks with `def` instead of `async def`%s",
                *(BLOCKED_SECONDS, location(self._thread)),
            )
        if calls and had_hope and self._overdue >= STUCK_SECONDS:
            for job, handle in calls.items():
                self._runner.give_up(job, handle)
            self._loop.call_soon_threadsafe(self._stopping.set)
            if handles_signals():
                exit_later(EXIT_SECONDS, lambda: self._blocked_for > BLOCKED_SECONDS and not self._is_closed)
        return self._overdue < STUCK_SECONDS

    async def _renew(self, lease: Lease, subscription: "Subscription", session: "Session") -> None:
        path, seconds = f"/api/v1/lease/{lease.id}/extend", subscription.options.lease
        body = {"seconds": seconds} | ({} if subscription.reserves else {"acceptExpired": True})
        due = lease.renewed_at + seconds / 3
        # The report of the batch meets the same error, and raises it.
        with contextlib.suppress(CombError, MapChanged):
            while True:
                await asyncio.sleep(due - time.monotonic())
                if lease.is_ending:
                    return
                heartbeats = [(batch, batch.heartbeat) for batch in lease.batches.copy() if batch.heartbeat]
                for batch, _ in heartbeats:
                    batch.heartbeat = None
                await asyncio.gather(*(session.steps([step]) for _, step in heartbeats))
                result = await self._transport.request(
                    "POST", path, body, retry_for=math.inf, route=session.route, limit=session.try_seconds
                )
                if result["success"]:
                    lease.renewed_at = time.monotonic()
                elif result.get("code") != "no_progress":  # the handler can still report progress
                    if not all(batch.is_done for batch in lease.batches.copy()):
                        cause = result.get("error", "it has ended")
                        log.warning("cannot renew a lease in %r: %s", subscription.options.queue, cause)
                    break
                due = time.monotonic() + seconds / (3 if result["success"] else 12)
        lease.is_ending = True

    async def _report(self, batch: Batch, subscription: "Subscription", session: "Session") -> None:
        """Sends finished work unless the event loop is doing so. That resends whatever is not marked as reported."""
        with contextlib.suppress(CombError, MapChanged):
            # A simulated crash loses the whole batch.
            while not (batch.is_lost or session.intercept):
                has_waited = any(batch.finished_work())
                await asyncio.sleep(TICK_SECONDS)
                is_under_way = (batch.is_done or batch.is_flushing) and self._blocked_for < TAKEOVER_SECONDS
                if is_under_way or not has_waited:
                    continue
                steps, acks = batch.finished_work()
                if steps or acks:
                    body = {"steps": steps, "acknowledgments": subscription.to_send(acks), "pop": False}
                    response = await session.request("POST", subscription.path(), body)
                    subscription.finished.settle(acks, response["acks"])
                    batch.is_lost = not all(result["success"] for result in response["steps"] + response["acks"])
                    if not batch.is_lost:
                        batch.reported.update({id(item): item for item in steps + acks})
