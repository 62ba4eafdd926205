"""Stops a worker from taking messages, at a shutdown and while a suspect runs alone.

A suspect is a batch whose leases keep expiring. If it kills the process, every lease of that process counts a failure,
so the worker first finishes or returns everything else. See docs/adr/0089-failures-do-not-spread.md.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Coroutine
from typing import Any, TypeVar

from ._errors import CombError
from ._messages import random_id
from ._transport import Transport

T = TypeVar("T")

POLL_SECONDS = 20
# A suspect waits this long for the other handlers, and they wait this long for it, so that a slow one stalls nothing.
ALONE_SECONDS = 10
# After a suspect that ran at least this long, other messages get as much time before the next suspect.
SLOW_SECONDS = 1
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
        self._polls: set[str] = set()
        """The ids of the polls whose response has not been read."""
        self._closed = asyncio.Event()
        self.has_suspect = False
        self.next_suspect_at = 0.0
        self.held = 0
        """The batches that were received and are not reported yet."""

    @property
    def is_open(self) -> bool:
        return not (self._closed.is_set() or self._stopping.is_set())

    async def poll(self, path: str) -> Any:
        """Waits for messages. Returns None if a suspect interrupts it."""
        while not self.is_open:
            await asyncio.sleep(0.02)
        self._polls.add(poll := random_id())
        request = self._transport.request("POST", f"{path}&pollId={poll}", {}, retry_for=math.inf, wait=POLL_SECONDS)
        if response := await until(self._closed, request):
            self._polls.discard(poll)
        return response

    async def return_polls(self) -> None:
        """Returns the messages that were on their way to cancelled polls. If that fails, their leases expire."""

        async def give_back(poll: str) -> None:
            with contextlib.suppress(CombError, TimeoutError):
                async with asyncio.timeout(RETURN_SECONDS):
                    if (await self._transport.request("GET", f"/api/v1/polls/{poll}", None, retry_for=0))["leases"]:
                        await self._transport.request("POST", f"/api/v1/polls/{poll}/return", {}, retry_for=0)
            self._polls.discard(poll)

        if self._polls:
            await asyncio.sleep(DISCONNECT_SECONDS)
            await asyncio.gather(*map(give_back, self._polls))

    @contextlib.asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Empties the worker for the caller's batch. There must be no other suspect."""
        self.has_suspect, timer, deadline = True, None, time.monotonic() + ALONE_SECONDS
        self._closed.set()
        try:
            await self.return_polls()
            while self.held > 1 and time.monotonic() < deadline and not self._stopping.is_set():
                await asyncio.sleep(0.01)
            timer = asyncio.get_running_loop().call_later(ALONE_SECONDS, self._closed.clear)
            started = time.monotonic()
            yield
            if (seconds := time.monotonic() - started) >= SLOW_SECONDS:
                self.next_suspect_at = time.monotonic() + min(seconds, ALONE_SECONDS)
        finally:
            if timer:
                timer.cancel()
            self.has_suspect = False
            self._closed.clear()
