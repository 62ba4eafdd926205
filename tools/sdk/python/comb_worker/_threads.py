"""Runs plain functions on threads, and reports a blocked event loop.

An overdue handler counts towards `concurrency`, and its stack is logged every minute. The worker keeps extending the
window of its attempt, and raises `WindowLost` if only half of `grace` is left. Without a token that may reconcile, the
attempt stays open instead, which protects the call only while the lease lasts. `retryWithinProviderWindow` does not
wait for the thread.
"""

import asyncio
import contextlib
import queue
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextvars import copy_context
from typing import Any

from ._transport import log

BLOCKED_SECONDS = 1
REPORT_INTERVAL_SECONDS = 60


def _location(thread: int | None) -> str:
    frame = sys._current_frames().get(thread or 0)
    return "".join(traceback.format_stack(frame, limit=12)).rstrip() if frame else "(it has ended)"


def _close_django_connections(*, only_old: bool) -> None:
    """Does what Django does around a request. Otherwise a thread would keep a broken connection for good."""
    if (database := sys.modules.get("django.db")) and sys.modules["django.conf"].settings.configured:
        try:
            (database.close_old_connections if only_old else database.connections.close_all)()
        except Exception:
            log.warning("cannot close Django's database connections", exc_info=True)


class Job:
    """One call on a thread. It sees the context variables of its creator."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function, self._context = function, copy_context()
        self._result: object = None
        self.error: Exception | None = None
        self.thread: int | None = None
        self.ended = asyncio.Event()

    def run(self) -> None:
        self.thread = threading.get_ident()
        try:
            self._result = self._context.run(self._function)
        except Exception as error:
            self.error = error
        except BaseException as error:
            self.error = RuntimeError(f"the function raised {type(error).__name__}")
            self.error.__cause__ = error

    async def ends_within(self, seconds: float | None) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.ended.wait()
        return self.ended.is_set()

    async def wait_overdue(self, name: str) -> None:
        """Waits for a call that has exceeded its timeout, and logs where it is."""
        delay = 0.25
        while not await self.ends_within(delay):
            log.error(
                "%s is still running after its timeout, and a thread cannot be cancelled; "
                "limit its blocking calls to Call.current().remaining. It is at:\n%s",
                name,
                _location(self.thread),
            )
            delay = REPORT_INTERVAL_SECONDS

    def result(self) -> Any:
        if self.error:
            raise self.error
        return self._result


class Threads:
    """Unlike with `ThreadPoolExecutor`, a call never waits for a thread, and one that hangs does not prevent an exit.

    Callers limit the number of concurrent jobs. The methods are called on the event loop.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._idle = 0

    def start(self, function: Callable[[], object]) -> Job:
        if self._idle:
            self._idle -= 1
        else:
            loop = asyncio.get_running_loop()
            threading.Thread(target=self._serve, args=[loop], name="comb-handler", daemon=True).start()
        self._jobs.put(job := Job(function))
        return job

    def close(self) -> None:
        self._jobs.put(None)

    def _ended(self, job: Job) -> None:
        self._idle += 1
        job.ended.set()

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        while job := self._jobs.get():
            _close_django_connections(only_old=True)
            job.run()
            _close_django_connections(only_old=True)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._ended, job)
        self._jobs.put(None)  # for the next thread
        _close_django_connections(only_old=False)


@contextlib.contextmanager
def report_blocked_loop() -> Iterator[None]:
    """Logs the code that blocks the running loop, while it does."""
    loop, thread, closed = asyncio.get_running_loop(), threading.get_ident(), threading.Event()

    def watch() -> None:
        while not closed.wait(BLOCKED_SECONDS / 5):
            responded = threading.Event()
            try:
                loop.call_soon_threadsafe(responded.set)
            except RuntimeError:  # the loop is closed
                return
            if not responded.wait(BLOCKED_SECONDS) and not closed.is_set():
                log.warning(
                    "the event loop has been blocked for over %g s, which delays timeouts and lease renewals; "
                    "define a handler that blocks with `def` instead of `async def`. The loop is at:\n%s",
                    BLOCKED_SECONDS,
                    _location(thread),
                )
                closed.wait(REPORT_INTERVAL_SECONDS)

    threading.Thread(target=watch, name="comb-watchdog", daemon=True).start()
    try:
        yield
    finally:
        closed.set()
