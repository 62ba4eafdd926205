"""Obtains the result of a handler that timed out while it waited for a thread or a shielded task.

Cancellation does not stop such work, so the effect can still happen. The handler is resumed when the work ends, but
only if it has no further `await`: it must not start a call after its deadline. If the interpreter does not reveal
this, the handler is cancelled as usual.
"""

import asyncio
import concurrent.futures
import contextlib
import dis
import inspect
import itertools
from collections.abc import Callable, Generator
from contextvars import copy_context
from types import FrameType
from typing import Any

from ._transport import log

Work = asyncio.Future[Any] | concurrent.futures.Future[Any]


def work_behind(awaited: object) -> Work | None:
    """The work whose result `run_in_executor` or `shield` copies to this future."""
    for callback, _ in getattr(awaited, "_callbacks", None) or ():
        if getattr(callback, "__module__", None) in ("asyncio.futures", "asyncio.tasks"):
            for cell in getattr(callback, "__closure__", None) or ():
                work = cell.cell_contents
                if isinstance(work, asyncio.Future | concurrent.futures.Future) and work is not awaited:
                    return work
    return None


def _may_await_again(frame: FrameType) -> bool:
    code = list(dis.get_instructions(frame.f_code))
    current = max((it.offset for it in code if it.opname == "SEND" and it.offset <= frame.f_lasti), default=0)
    return any(
        it.opname == "SEND" or ("JUMP_BACKWARD" in it.opname and it.argval < current)
        for previous, it in itertools.pairwise(code)
        if it.offset > frame.f_lasti and previous.opname != "CLEANUP_THROW"
    )


def is_at_last_await(coroutine: object) -> bool:
    while inspect.iscoroutine(coroutine):
        if coroutine.cr_frame is None or _may_await_again(coroutine.cr_frame):
            return False
        coroutine = coroutine.cr_await
    return type(coroutine).__name__ == "FutureIter"


def finish_later(steps: Generator[Any, None, Any], work: Work, report: Callable[[Any], None]) -> None:
    """Resumes `steps` with the result of `work`, and reports what it returns."""
    loop, context = asyncio.get_running_loop(), copy_context()

    def resume() -> None:
        try:
            # The awaited future was cancelled. StopIteration makes the `await` return a value nevertheless.
            failed = work.cancelled() or work.exception()
            steps.throw(asyncio.CancelledError() if failed else StopIteration(work.result()))
        except StopIteration as end:
            report(end.value)
        except (Exception, asyncio.CancelledError):
            log.debug("a handler ended without a result after its timeout", exc_info=True)

    def schedule(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(resume, context=context)

    work.add_done_callback(schedule)
