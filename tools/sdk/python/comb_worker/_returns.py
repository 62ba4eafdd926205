"""Interprets what user code returns, so that unfinished work or a failure does not count as success."""

import ast
import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import itertools
import multiprocessing.process
import subprocess
import textwrap
import threading
import types
from collections.abc import Awaitable, Collection, Iterator
from typing import Any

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
        return result
    for future in futures:
        # `concurrent.futures.wait` never returns for a future that an executor's shutdown has cancelled.
        with contextlib.suppress(concurrent.futures.CancelledError):
            future.exception()
    if sum(map(_is_work, members)) > len(futures):
        return members  # the event loop waits for the others
    return [joined(each) if isinstance(each, concurrent.futures.Future) else each for each in members]


def _parts(result: Any) -> Iterator[object]:
    """The members of a collection, and those of the two sets that `asyncio.wait` returns."""
    if type(result) is dict:
        return itertools.chain(result, result.values())
    if isinstance(result, tuple):
        return itertools.chain(result, *map(_members, result))
    return iter(_members(result))


def _is_unchecked(result: Any) -> bool:
    """Whether it is a thread, a process or a pool's result that is still running or has failed."""
    if isinstance(result, subprocess.Popen | subprocess.CompletedProcess):
        return bool(result.returncode != 0)
    if isinstance(result, threading.Thread | multiprocessing.process.BaseProcess):
        return result.is_alive()
    is_of_pool = type(result).__module__ == "multiprocessing.pool" and hasattr(result, "successful")
    return is_of_pool and not (result.ready() and result.successful())


def _unfinished(result: object) -> str | None:
    name = type(result).__name__
    if isinstance(result, LAZY):
        return f"a {name} that never ran; do the work before returning"
    if inspect.isroutine(result) or isinstance(result, functools.partial):
        return "a function that was not called; check its decorators for a missing ()"
    if _is_unchecked(result):
        return f"a {name} that has failed or is still running; wait for it, and raise if it fails"
    if name.endswith("Response") and getattr(result, "status_code", getattr(result, "status", 0)) in range(400, 600):
        return "a failed HTTP response; call its raise_for_status()"
    return None


def _failure(part: Any) -> BaseException | None:
    if not isinstance(part, FUTURES) or not part.done():
        return part if isinstance(part, BaseException) else None
    return RuntimeError("the function returned a cancelled future") if part.cancelled() else part.exception()


def checked(result: Any) -> Any:
    """Raises if the result is a failure or contains one, or stands for work that has not been done."""
    if result is None:
        return None
    if isinstance(result, type) and issubclass(result, Exception):
        raise result
    for part in (result, *_parts(result)):
        if error := _failure(part):
            raise error if isinstance(error, Exception) else RuntimeError(f"the function returned {error!r}")
        if part is not result and _is_work(part) and not (isinstance(part, FUTURES) and part.done()):
            raise TypeError("the function returned nested futures or coroutines; return them in a flat list")
    if problem := next(filter(None, map(_unfinished, (result, *_members(result)))), None):
        raise TypeError(f"the function returned {problem}")
    return result


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield child
            yield from _own_nodes(child)


def returns_only_none(function: Any) -> bool:
    """Whether the source of a function, or of the one that it wraps, shows that it can end but return only None."""
    while isinstance(function, functools.partial):
        function = function.func
    try:
        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    except (OSError, TypeError, ValueError, SyntaxError):
        return False
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef) or definition.name != function.__name__:
        return False
    values = [ast.unparse(it.value) if it.value else "None" for it in _own_nodes(definition) if type(it) is ast.Return]
    return set(values) <= {"None"} and bool(values or not isinstance(definition.body[-1], ast.Raise))
