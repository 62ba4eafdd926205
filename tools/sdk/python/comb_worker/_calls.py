"""Calls user code under a deadline."""

import asyncio
import inspect
import time
import types
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, TypeVar, cast

from ._errors import ConfigurationError
from ._late import finish_later, is_at_last_await, work_behind
from ._messages import Message, Push, ResultId
from ._returns import awaitable, checked, is_failure, is_pending, joined
from ._threads import Job, Threads
from ._transport import log

T = TypeVar("T")


class Overdue(TimeoutError):
    """A function has exceeded its timeout, and its thread is still running."""

    def __init__(self, job: Job) -> None:
        super().__init__("the function did not finish within its timeout, and its thread is still running")
        self.job = job


class Call:
    """The running call of a handler, a lookup, or a confirmed or failed step. It may be used from any thread."""

    def __init__(self) -> None:
        self.message: Message | None = None
        """The message as it was delivered. A lookup has none if the daemon no longer retains it."""
        self.attempt = 1
        """The number of the effect's attempt, or of the delivery if no attempts are recorded."""
        self._deadline: float | None = None
        self._is_effect = False
        self._is_in_doubt = False
        self._has_cancelled_itself = False
        self._progress: Callable[[], None] = lambda: None
        self._record: Callable[[ResultId], None] | None = None

    @staticmethod
    def _of(message: Message | None, timeout: float | None) -> "Call":
        handle = Call()
        handle.message, handle.attempt = message, message.delivery_attempt if message else 1
        handle._deadline = None if timeout is None else time.monotonic() + timeout
        return handle

    @staticmethod
    def current() -> "Call":
        """The call of the handler that this code runs in. Outside a worker, as in a unit test, it records nothing."""
        return CURRENT.get(None) or Call()

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of the message."""
        return self.message.headers if self.message else {}

    @property
    def remaining(self) -> float | None:
        """Seconds until the timeout, or None without one."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def check(self) -> None:
        """Raises TimeoutError after the timeout. On a thread, call it before each step that has an effect."""
        if self.remaining == 0:
            raise TimeoutError("the call has exceeded its timeout")

    def progress(self) -> None:
        """Reports that the work is advancing, which `lease.requireProgress` needs for each lease extension."""
        self._progress()

    def record(self, result_id: ResultId) -> None:
        """Records a result in the background, even if the handler has been cancelled.

        Call it from a thread or task that can outlive the timeout. It confirms the effect, or reveals a double effect.
        """
        if self._record:
            self._record(result_id)
        else:
            log.error("the result %r is not recorded; use Call.current() in the handler of a running effect", result_id)


CURRENT: ContextVar[Call] = ContextVar("comb_worker.call")


def with_doubt(push: Push) -> Push:
    """Marks the message if it comes from a `confirmed` step that may already have run before a restore."""
    if (handle := CURRENT.get(None)) and handle._is_in_doubt:
        return replace(push, headers={**push.headers, "comb-in-doubt": "step"})
    return push


def is_async(function: Callable[..., object]) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))


def takes_message(lookup: Callable[..., object]) -> bool:
    """Whether a lookup takes a second argument. If that is optional, or behind a decorator, it must be `message`."""

    def required(follow_wrapped: bool) -> list[str]:
        parameters = inspect.signature(lookup, follow_wrapped=follow_wrapped).parameters.values()
        positional = [each for each in parameters if each.kind < each.VAR_POSITIONAL]
        named = positional[1:2] if [each.name for each in positional[1:2]] == ["message"] else []
        return [each.name for each in positional if each.default is each.empty or each in named]

    try:
        return len(required(False)) == 2 or (not required(False) and required(True)[1:] == ["message"])
    except (TypeError, ValueError):
        return False


def require_function(function: Callable[..., object], *parameters: str) -> None:
    """Rejects a function whose every call would fail or do nothing."""
    expected = f"define {getattr(function, '__name__', 'it')} as a function of ({', '.join(parameters)})"
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"the function is a generator; {expected} without `yield`")
    try:
        inspect.signature(function, follow_wrapped=False).bind(*parameters)
    except TypeError as error:
        raise ConfigurationError(f"{error}; {expected}") from None
    except ValueError:
        pass  # some built-in functions have no signature


@types.coroutine
def _deadline_first(scope: asyncio.Timeout, work: Awaitable[T], handle: Call) -> Generator[Any, None, T]:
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
        error, background = None, work_behind(awaited) if handle._record else None
        while True:
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown
            if deadline is None or loop.time() < deadline or scope.expired() or isinstance(error, GeneratorExit):
                break
            awaited = None
        timed_out = isinstance(error, asyncio.CancelledError) and scope.expired()
        if timed_out and background and not background.cancelled() and is_at_last_await(work):
            finish_later(steps, background, handle.record)
            raise asyncio.CancelledError


async def call(
    stopping: asyncio.Event, threads: Threads, handle: Call, function: Callable[..., Any], *arguments: object
) -> Any:
    """Calls user code, on a thread unless it is asynchronous. Raises `Overdue` if that thread exceeds the timeout.

    A returned awaitable or future, or a collection of them, is part of the call, and has the same deadline.
    """

    def start() -> Any:
        handle.check()  # the thread may have been scheduled late
        return joined(function(*arguments))

    token = CURRENT.set(handle)
    try:
        if is_async(function):
            result = await _await(stopping, handle, function(*arguments))
        else:
            job = threads.start(start)
            if not await job.ends_within(handle.remaining):
                raise Overdue(job)
            result = job.result()
        awaited = None
        # The models and connections of some libraries are awaitables whose result is the object itself.
        while is_pending(result) and result is not awaited:
            awaited, result = result, await _await(stopping, handle, awaitable(result))
        return checked(result)
    finally:
        CURRENT.reset(token)


def late_result(job: Job) -> Any:
    """The outcome of an overdue thread that has ended."""
    if is_pending(result := job.result()):
        raise TimeoutError("the function returned an awaitable after its timeout")
    return result


async def _in_own_task(start: Callable[[], Awaitable[T]]) -> T:
    """Keeps the context variables of user code, and a cancellation that it leaves behind, away from the worker's task."""
    results: list[T] = []
    errors: list[BaseException] = []

    async def run() -> None:
        try:
            results.append(await start())
        except BaseException as error:  # a task would raise SystemExit out of the event loop
            errors.append(error)

    caller = cast(asyncio.Task[Any], asyncio.current_task())
    try:
        await asyncio.create_task(run())
    except asyncio.CancelledError:
        # Code that cancels its own task and then returns has still finished.
        if caller.cancelling() or not (results or errors):
            raise
    if errors:
        raise errors.pop()
    return results[0]


async def _await(stopping: asyncio.Event, handle: Call, work: Awaitable[T]) -> T:
    """Awaits user code. A cancellation that comes from inside it is an ordinary failure.

    Code that catches its own cancellation has not heard from the provider, so only an effect's result counts after it.
    """
    timeout = handle.remaining
    task, scope = cast(asyncio.Task[Any], asyncio.current_task()), asyncio.timeout(timeout)

    def raise_if_interrupted() -> None:
        if stopping.is_set() and task.cancelling():
            raise asyncio.CancelledError
        if scope.expired():
            raise TimeoutError(f"the function did not finish within {timeout:.3g} s")

    async def start() -> T:
        handle.check()  # another task may have blocked the event loop since this one was created
        async with scope:
            result = await _deadline_first(scope, work, handle)
        if cast(asyncio.Task[Any], asyncio.current_task()).cancelling():
            handle._has_cancelled_itself = True
        return result

    try:
        result = await _in_own_task(start)
    except asyncio.CancelledError as error:
        raise_if_interrupted()
        raise RuntimeError("the function awaited a cancelled task") from error
    except Exception:
        raise_if_interrupted()
        raise
    finally:
        if inspect.iscoroutine(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
            work.close()
        # Unless the worker is stopping, a cancellation has become this call's failure.
        while task.cancelling() and not stopping.is_set():
            task.uncancel()
    if result is None or not handle._is_effect or is_pending(result) or is_failure(result):
        raise_if_interrupted()
    return result
