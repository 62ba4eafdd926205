"""Runs plain functions on threads.

An overdue handler counts towards `concurrency`. The worker keeps extending the window of its attempt, and raises
`WindowLost` if only half of `grace` is left. Without a token that may reconcile, the attempt stays open instead, which
protects the call only while the lease lasts. `retryWithinProviderWindow` does not wait for the thread.
"""

import asyncio
import contextlib
import queue
import sys
import threading
import traceback
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any

from ._logs import describe, log, one_line, user_frames


def location(thread: int | None) -> str:
    frame = sys._current_frames().get(thread or 0)
    return user_frames(traceback.extract_stack(frame)) if frame else ""


def _close_django_connections(*, only_old: bool) -> None:
    """Does what Django does around a request. Otherwise a thread would keep a broken connection for good."""
    if (database := sys.modules.get("django.db")) and sys.modules["django.conf"].settings.configured:
        try:
            (database.close_old_connections if only_old else database.connections.close_all)()
        except Exception as error:
            log.warning("cannot close Django's database connections: %s", one_line(describe(error)))


class Job:
    """One call, on a thread or in a task. It sees the context variables of its creator."""

    def __init__(self) -> None:
        self._result: object = None
        self.error: Exception | None = None
        self.thread: int | None = None
        self.is_running = True
        self.ended = asyncio.Event()

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, Exception):
            cause, error = error, RuntimeError(f"the function raised {type(error).__name__}")
            error.__cause__ = cause
        self.error = error

    def run(self, function: Callable[[], object]) -> None:
        self.thread = threading.get_ident()
        try:
            self._result = function()
        except BaseException as error:
            self._fail(error)
        self.is_running = False

    def cancel(self) -> None:
        """A thread cannot be cancelled."""

    def location(self) -> str:
        return location(self.thread)

    async def ends_within(self, seconds: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.ended.wait()
        return self.ended.is_set()

    def result(self) -> Any:
        if self.error:
            raise self.error
        return self._result


class Threads:
    """Unlike with `ThreadPoolExecutor`, a call never waits for a thread, and one that hangs does not prevent an exit.

    Callers limit the number of concurrent jobs. The methods are called on the event loop.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[tuple[Job, Callable[[], object]] | None] = queue.SimpleQueue()
        self._idle = 0

    def start(self, function: Callable[[], object]) -> Job:
        if self._idle:
            self._idle -= 1
        else:
            loop = asyncio.get_running_loop()
            threading.Thread(target=self._serve, args=[loop], name="comb-handler", daemon=True).start()
        self._jobs.put((job := Job(), partial(copy_context().run, function)))
        return job

    def close(self) -> None:
        self._jobs.put(None)

    def _ended(self, job: Job) -> None:
        self._idle += 1
        job.ended.set()

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        while work := self._jobs.get():
            job, function = work
            _close_django_connections(only_old=True)
            job.run(function)
            _close_django_connections(only_old=True)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._ended, job)
        self._jobs.put(None)  # for the next thread
        _close_django_connections(only_old=False)
