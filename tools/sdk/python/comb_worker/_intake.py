"""Stops a worker from taking messages, at a shutdown and while a suspect runs alone.

A suspect is a batch whose leases keep expiring. If it kills the process, every lease of that process counts a failure,
so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.

One expired lease is usually a restart. Such a batch waits and runs alone for at most a second, and if its first message
needs longer, the next ones run like any others. A batch whose lease has expired twice gets more. Within two deliveries
of `maxDeliveries`, it starts only when the worker is empty, and other messages wait until it is acknowledged. If the
worker is not empty after 10 seconds, it resumes, and waits twice as long the next time.

Otherwise, an effect's suspect waits up to a second for running consumers and 10 seconds for running effects, and then
runs alone to its end. A consumer's suspect waits and runs alone for a second. In a worker with effects, that time is 10
seconds per delivery, up to five minutes. A consumer acknowledges each message of a suspect before it starts the next.
Afterwards, other messages get as much time as they have lost.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from ._errors import CombError
from ._messages import random_id
from ._shards import Route
from ._transport import Transport

T = TypeVar("T")

POLL_SECONDS = 20
# A long poll that has no response this long after its wait is sent again.
LATE_SECONDS = 5
# A suspect that has deliveries to spare waits this long for consumers, and they wait this long for it.
BRIEF_SECONDS = 1
# The wait for effects, whose outcomes a crash would make unknown, and the first wait for an empty worker.
DRAIN_SECONDS = 10
# The wait for effects grows with a suspect's deliveries, up to this many.
MAX_DRAIN_FACTOR = 30
# The time for the daemon to notice closed connections, after which it sends nothing more to their polls.
DISCONNECT_SECONDS = 0.05
RETURN_SECONDS = 3


async def until(event: asyncio.Event, work: Coroutine[Any, Any, T]) -> T | None:
    """Runs `work`, but cancels it and returns None when the event is set."""
    task, stop = asyncio.create_task(work), asyncio.create_task(event.wait())
    try:
        await asyncio.wait([task, stop], return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        task.cancel()
        stop.cancel()


class Intake:
    def __init__(self, transport: Transport, stopping: asyncio.Event) -> None:
        self._transport, self._stopping = transport, stopping
        self._polls: dict[str, Route] = {}
        """The ids and shards of the polls whose response has not been read."""
        self._closed = asyncio.Event()
        self._closed_at = self._next_suspect_at = 0.0
        self.parallel_until = 0.0
        """Until then, a batch with one expired lease gets no head start, because the jobs are long."""
        self._turn = 0
        self._empty_seconds = DRAIN_SECONDS
        self.held = 0
        """The batches that were received and are not reported yet."""
        self.held_effects = 0
        self.has_effects = False

    @property
    def is_open(self) -> bool:
        return not (self._closed.is_set() or self._stopping.is_set())

    async def poll(self, path: str, route: Route) -> Any:
        """Waits for messages. Returns None if a suspect interrupts it."""
        for rounds in itertools.count(1):
            while not self.is_open:
                await asyncio.sleep(0.02)
            self._polls[poll := random_id()] = route
            send = partial(self._transport.request, retry_for=0, limit=POLL_SECONDS + LATE_SECONDS, route=route)
            try:
                if response := await until(self._closed, send("POST", f"{path}&pollId={poll}", {})):
                    self._polls.pop(poll, None)
                return response
            except CombError as error:
                if not self._transport.may_resend(error):
                    self._polls.pop(poll, None)
                    raise
                self._transport.warn(error, route.shard)
            await self._transport.back_off(rounds)
            await self.give_back(poll, route)

    async def give_back(self, poll: str, route: Route) -> None:
        """Returns the messages of a poll whose response was not read. If that fails, their leases expire."""
        request = partial(self._transport.request, retry_for=0, route=Route(route.shard))
        with contextlib.suppress(CombError, TimeoutError):
            async with asyncio.timeout(RETURN_SECONDS):
                if (await request("GET", f"/api/v1/polls/{poll}", None))["leases"]:
                    await request("POST", f"/api/v1/polls/{poll}/return", {})
        self._polls.pop(poll, None)

    async def return_polls(self) -> None:
        if self._polls:
            await asyncio.sleep(DISCONNECT_SECONDS)
            await asyncio.gather(*map(self.give_back, self._polls, self._polls.values()))

    @property
    def takes_suspect(self) -> bool:
        return self.is_open and time.monotonic() >= self._next_suspect_at

    @contextlib.asynccontextmanager
    async def closed(self) -> AsyncIterator[None]:
        """Gives a suspect its turn. Other messages then get as much time as they have lost, before the next suspect."""
        self._turn = turn = self._turn + 1
        self._closed_at = time.monotonic()
        self._closed.set()
        try:
            await self.return_polls()
            yield
        finally:
            if turn == self._turn:
                lost = time.monotonic() - self._closed_at
                self.reopen(lost if self._closed.is_set() and lost >= BRIEF_SECONDS else 0)

    def reopen(self, next_suspect_in: float) -> None:
        self._next_suspect_at = time.monotonic() + next_suspect_in
        self._closed.clear()

    async def _wait(self, condition: Callable[[], bool], seconds: float) -> bool:
        while not condition() and time.monotonic() < self._closed_at + seconds and not self._stopping.is_set():
            await asyncio.sleep(0.01)
        return condition()

    def separation(self, deliveries: int) -> float:
        """How long a consumer's suspect and the effects wait for each other. It grows until it covers the crash."""
        return DRAIN_SECONDS * min(deliveries, MAX_DRAIN_FACTOR) if self.has_effects else BRIEF_SECONDS

    async def drain(self, own_effects: int, seconds: float) -> None:
        """Waits a limited time for the other batches."""
        await self._wait(lambda: self.held <= 1, BRIEF_SECONDS)
        await self._wait(lambda: self.held_effects <= own_effects, seconds)

    async def empty(self) -> bool:
        """Whether all other batches end in time. One may need another message, so the wait is limited, but grows."""
        is_empty = await self._wait(lambda: self.held <= 1, self._empty_seconds)
        self._empty_seconds = DRAIN_SECONDS if is_empty else 2 * self._empty_seconds
        return is_empty
