"""Calls user code under a deadline."""

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar, cast

T = TypeVar("T")


@types.coroutine
def _deadline_first(scope: asyncio.Timeout, work: Awaitable[T]) -> Generator[Any, None, T]:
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
        error = None
        while True:
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown
            if deadline is None or loop.time() < deadline or scope.expired() or isinstance(error, GeneratorExit):
                break
            awaited = None


async def call(
    stopping: asyncio.Event, timeout: float | None, function: Callable[..., Awaitable[T]], *arguments: object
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

    try:
        async with scope:
            result = await _deadline_first(scope, function(*arguments))
    except asyncio.CancelledError as error:
        raise_if_interrupted()
        raise RuntimeError("the function awaited a cancelled task") from error
    except Exception:
        raise_if_interrupted()
        raise
    finally:
        # Before Python 3.13, a failed TaskGroup leaves its parent task marked as being cancelled.
        while task.cancelling() and not stopping.is_set():
            task.uncancel()
    if result is None:
        raise_if_interrupted()
    return result
