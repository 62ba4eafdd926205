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
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any

from ._logs import describe, log, one_line, user_frames


def location(thread: int | None) -> str:
    frame = sys._current_frames().get(thread or 0)
    return user_frames(traceback.extract_stack(frame)) if frame else ""


def close_django_connections(*, only_old: bool) -> None:
    """Does what Django does around a request. Otherwise a thread would keep a broken connection for good."""
    if (database := sys.modules.get("django.db")) and sys.modules["django.conf"].settings.configured:
        try:
            (database.close_old_connections if only_old else database.connections.close_all)()
        except Exception as error:
            log.warning("cannot close Django's database connections: %s", one_line(describe(error)))


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Job:
    """One call, on a thread or in a task. It sees the context variables of its creator."""

    def __init__(self) -> None:
        self._result: object = None
        self.error: Exception | None = None
        self.thread: int | None = None
        self.is_running = True
        self.has_ended = False
        self._waiters: list[asyncio.Future[None]] = []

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

    def end(self) -> None:
        """Announces the end on the event loop."""
        self.has_ended = True
        for waiter in self._waiters:
            _wake(waiter)

    async def ends_within(self, seconds: float | None) -> bool:
        if not self.has_ended:
            loop = asyncio.get_running_loop()
            self._waiters.append(waiter := loop.create_future())
            timer = None if seconds is None else loop.call_later(seconds, _wake, waiter)
            try:
                await waiter
            finally:
                self._waiters.remove(waiter)
                if timer:
                    timer.cancel()
        return self.has_ended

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
        self._ended = deque[Job]()
        self._is_announcing = False
        """The loop has been woken, and will see each job that ends until then."""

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

    def _announce(self) -> None:
        self._is_announcing = False
        while self._ended:
            self._idle += 1
            self._ended.popleft().end()

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        while work := self._jobs.get():
            job, function = work
            close_django_connections(only_old=True)
            job.run(function)
            close_django_connections(only_old=True)
            self._ended.append(job)
            if not self._is_announcing:
                self._is_announcing = True
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._announce)
        self._jobs.put(None)  # for the next thread
        close_django_connections(only_old=False)
