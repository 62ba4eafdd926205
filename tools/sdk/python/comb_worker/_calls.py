"""Calls user code under a deadline."""

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator
from contextvars import ContextVar
from typing import Any, TypeVar, cast
from uuid import UUID

from ._late import finish_later, is_at_last_await, work_behind
from ._transport import log

T = TypeVar("T")
ResultId = str | int | UUID


class Call:
    """The running call of an effect's handler. Its methods may be used from any thread."""

    def __init__(self) -> None:
        self._progress: Callable[[], None] = lambda: None
        self._record: Callable[[ResultId], None] = lambda result: log.error(
            "the result %r is not recorded; use Call.current() in the handler of a running worker", result
        )

    @staticmethod
    def current() -> "Call":
        """The call of the handler that this code runs in. Outside a worker, as in a unit test, it records nothing."""
        return CURRENT.get(None) or Call()

    def progress(self) -> None:
        """Reports that the work is advancing, which `lease.requireProgress` needs for each lease extension."""
        self._progress()

    def record(self, result_id: ResultId) -> None:
        """Records a result in the background, even if the handler has been cancelled."""
        self._record(result_id)


CURRENT: ContextVar[Call] = ContextVar("comb_worker.call")


@types.coroutine
def _deadline_first(scope: asyncio.Timeout, work: Awaitable[T], handle: Call | None) -> Generator[Any, None, T]:
    """Awaits `work`, but after the deadline resumes it only with the cancellation.

    After the event loop was blocked, asyncio runs ready tasks before overdue timers. A handler that waited for a
    connection could then send its request although another worker has already repeated the effect.
    """
    steps, deadline, loop = work.__await__(), scope.when(), asyncio.get_running_loop()
    error: BaseException | None = None
    while True:
        try:
            awaited = steps.send(None) if error is None else steps.throw(error)
        except StopIteration as end:
            return cast(T, end.value)
        error, background = None, work_behind(awaited) if handle else None
        while True:
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown
            if deadline is None or loop.time() < deadline or scope.expired() or isinstance(error, GeneratorExit):
                break
            awaited = None
        timed_out = isinstance(error, asyncio.CancelledError) and scope.expired()
        if timed_out and handle and background and not background.cancelled() and is_at_last_await(work):
            finish_later(steps, background, handle.record)
            raise asyncio.CancelledError


async def call(
    stopping: asyncio.Event,
    timeout: float | None,
    function: Callable[..., Awaitable[T]],
    *arguments: object,
    handle: Call | None = None,
) -> T:
    """Calls user code. A cancellation that comes from inside it is an ordinary failure.

    Code that catches its own cancellation has not heard from the provider, so its None or `NoEffect` is discarded.
    """
    task, scope = cast(asyncio.Task[Any], asyncio.current_task()), asyncio.timeout(timeout)

    def raise_if_interrupted() -> None:
        if stopping.is_set() and task.cancelling():
            raise asyncio.CancelledError
        if scope.expired():
            raise TimeoutError(f"the function did not finish within {timeout:.3g} s")

    token = CURRENT.set(handle) if handle else None
    try:
        async with scope:
            result = await _deadline_first(scope, function(*arguments), handle)
    except asyncio.CancelledError as error:
        raise_if_interrupted()
        raise RuntimeError("the function awaited a cancelled task") from error
    except Exception:
        raise_if_interrupted()
        raise
    finally:
        if token:
            CURRENT.reset(token)
        # Before Python 3.13, a failed TaskGroup leaves its parent task marked as being cancelled.
        while task.cancelling() and not stopping.is_set():
            task.uncancel()
    if result is None:
        raise_if_interrupted()
    return result
