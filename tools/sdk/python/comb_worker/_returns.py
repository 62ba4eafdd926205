"""Interprets what user code returns, so that unfinished work or a failure does not count as success."""

import asyncio
import concurrent.futures
import dis
import functools
import inspect
import itertools
import types
from collections.abc import Awaitable
from typing import Any

from ._errors import Failure


def is_pending(result: object) -> bool:
    return inspect.isawaitable(result) or isinstance(result, concurrent.futures.Future)


def awaitable(pending: Any) -> Awaitable[Any]:
    async def wait() -> Any:
        return await asyncio.wrap_future(pending)

    return pending if inspect.isawaitable(pending) else wait()


def is_failure(result: object) -> bool:
    return isinstance(result, Failure) or (isinstance(result, type) and issubclass(result, Failure))


def _is_unstarted(value: object) -> bool:
    return inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED


def checked(result: Any) -> Any:
    """Raises a returned `Retry`, `DeadLetter` or `NoEffect`, and an error for work that can never run."""
    if is_failure(result):
        raise result
    if type(result) in (list, tuple) and (unstarted := list(filter(_is_unstarted, result))):
        for coroutine in unstarted:
            coroutine.close()
        raise TypeError("the function returned coroutines that it did not await; use `await asyncio.gather(...)`")
    return result


def doubt_about(result: object) -> str | None:
    """Describes a result that counts as success, although the function may have meant something else."""
    if isinstance(result, BaseException):
        return f"returned the exception {type(result).__name__}, which counts as success; raise it to report a failure"
    if isinstance(result, types.GeneratorType | types.AsyncGeneratorType):
        return "returned a generator, which is not run and counts as success; do the work before returning"
    return None


def returns_only_none(function: object) -> bool:
    """Whether the bytecode of a function, or of one that it wraps, proves that it returns nothing but None."""
    if isinstance(function, types.MethodType):
        return returns_only_none(function.__func__)
    if isinstance(function, functools.partial):
        return returns_only_none(function.func)
    if not isinstance(function, types.FunctionType):
        return False
    is_none = [
        it.argval is None
        if it.opname == "RETURN_CONST"
        else not it.is_jump_target and previous.opname == "LOAD_CONST" and previous.argval is None
        for previous, it in itertools.pairwise(dis.get_instructions(function))
        if it.opname in ("RETURN_CONST", "RETURN_VALUE")
    ]
    return (bool(is_none) and all(is_none)) or returns_only_none(getattr(function, "__wrapped__", None))
