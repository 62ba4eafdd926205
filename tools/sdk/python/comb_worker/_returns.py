"""Interprets what user code returns, so that unfinished work or a failure does not count as success."""

import asyncio
import concurrent.futures
import contextlib
import dis
import functools
import inspect
import itertools
import multiprocessing.process
import subprocess
import threading
import types
from collections.abc import Awaitable, Collection, Iterator
from typing import Any

from ._errors import Failure

FUTURES = (asyncio.Future, concurrent.futures.Future)
WORK = (*FUTURES, types.CoroutineType)
LAZY = (types.GeneratorType, types.AsyncGeneratorType, map, filter, itertools.starmap)


def _members(value: Any) -> Collection[Any]:
    return value if type(value) in (list, set, frozenset) or isinstance(value, tuple) else ()


def _is_work(member: object) -> bool:
    """Excludes other awaitables, such as the models of an ORM, and coroutines that the function has awaited."""
    return isinstance(member, WORK) and (
        not inspect.iscoroutine(member) or inspect.getcoroutinestate(member) == inspect.CORO_CREATED
    )


def is_pending(result: object) -> bool:
    return inspect.isawaitable(result) or isinstance(result, FUTURES) or any(map(_is_work, _members(result)))


def awaitable(pending: Any) -> Awaitable[Any]:
    async def wait() -> Any:
        return await asyncio.wrap_future(pending)

    if inspect.isawaitable(pending):
        return pending
    return wait() if isinstance(pending, FUTURES) else _gather(list(pending))


async def _gather(members: list[Any]) -> list[Any]:
    """Raises the first failure only after all work has ended, so that none is running when the message is retried."""
    tasks = {id(each): each for each in members if _is_work(each)}
    tasks = {key: asyncio.ensure_future(awaitable(each)) for key, each in tasks.items()}
    await asyncio.gather(*tasks.values(), return_exceptions=True)
    return [checked(tasks[id(each)].result()) if id(each) in tasks else each for each in members]


def joined(result: Any) -> Any:
    """Blocks until returned `concurrent.futures` have ended, because their work cannot be cancelled."""
    while isinstance(result, concurrent.futures.Future):
        result = result.result()
    members = list(_members(result))
    if not (futures := [each for each in members if isinstance(each, concurrent.futures.Future)]):
        return checked(result)
    for future in futures:
        # `concurrent.futures.wait` never returns for a future that an executor's shutdown has cancelled.
        with contextlib.suppress(concurrent.futures.CancelledError):
            future.exception()
    if sum(map(_is_work, members)) > len(futures):
        return members  # the event loop waits for the others
    return [joined(each) if isinstance(each, concurrent.futures.Future) else each for each in members]


def is_failure(result: object) -> bool:
    return isinstance(result, Failure) or (isinstance(result, type) and issubclass(result, Failure))


def checked(result: Any) -> Any:
    """Raises a returned `Retry`, `DeadLetter` or `NoEffect`."""
    if is_failure(result):
        raise result
    return result


def _parts(result: Any) -> Iterator[object]:
    """The members of a collection, and those of the two sets that `asyncio.wait` returns."""
    if type(result) is dict:
        return itertools.chain(result, result.values())
    if isinstance(result, tuple):
        return itertools.chain(result, *map(_members, result))
    return iter(_members(result))


def _is_unchecked(result: Any) -> bool:
    """Whether it is a thread, a process or a pool's result that is still running or has failed."""
    if isinstance(result, subprocess.Popen):
        return result.returncode != 0
    if isinstance(result, threading.Thread | multiprocessing.process.BaseProcess):
        return result.is_alive()
    is_of_pool = type(result).__module__ == "multiprocessing.pool" and hasattr(result, "successful")
    return is_of_pool and not (result.ready() and result.successful())


def doubt_about(result: object) -> str | None:
    """Describes a result that counts as success, although the function may have meant something else."""
    if result is None:
        return None
    if issubclass(kind := result if isinstance(result, type) else type(result), BaseException):
        return f"returned the exception {kind.__name__}, which counts as success; raise it to report a failure"
    if isinstance(result, LAZY):
        name = "generator" if inspect.isgenerator(result) or inspect.isasyncgen(result) else f"lazy {kind.__name__}"
        return f"returned a {name}, which is not run and counts as success; do the work before returning"
    if inspect.isroutine(result) or isinstance(result, functools.partial):
        return "returned a function, which is not called and counts as success; check its decorators for a missing ()"
    if isinstance(result, subprocess.CompletedProcess) and result.returncode:
        return "returned a failed process, which counts as success; run it with check=True"
    if _is_unchecked(result):
        return f"returned an unchecked {kind.__name__}, whose failure counts as success; wait for its result"
    if kind.__name__ == "Response" and getattr(result, "status_code", None) in range(400, 600):
        return "returned a failed HTTP response, which counts as success; call its raise_for_status()"
    for part in _parts(result):
        if isinstance(part, BaseException):
            name = type(part).__name__
            return f"returned a collection that contains {name}, which counts as success; raise it to report a failure"
        if _is_work(part):
            return "returned nested futures or coroutines, whose failures count as success; return them in a flat list"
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
