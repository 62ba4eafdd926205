"""A process has one handler per signal, which all running workers share."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from ._children import DEFAULTS, DUPLICATE_SECONDS, own_signals, protect_child, protecting_new_children
from ._logs import log

# The time that a program has to exit by itself after its worker has failed with a stuck handler.
EXIT_SECONDS = 5

_PROTECTION = contextlib.ExitStack()
_FORKING = threading.local()
_STOPS: list[Callable[[], object]] = []
_PREVIOUS_HANDLERS: dict[signal.Signals, Any] = {}


def handles_signals() -> bool:
    return bool(_STOPS)


def exit_later(seconds: float, is_needed: Callable[[], object], waits_for_services: bool = False) -> None:
    """Ends a process that user code keeps alive. It can first wait until no worker or relay handles signals."""

    def end() -> None:
        while waits_for_services and _STOPS and is_needed():
            time.sleep(0.1)
        time.sleep(seconds)
        if is_needed():
            log.critical("ending the process, because a call is still running")
            os._exit(1)

    with contextlib.suppress(RuntimeError):  # the interpreter is exiting
        threading.Thread(target=end, name="comb-exit", daemon=True).start()


def _restore() -> None:
    _PROTECTION.close()
    while _PREVIOUS_HANDLERS:
        number, handler = _PREVIOUS_HANDLERS.popitem()
        signal.signal(number, handler or signal.SIG_DFL)


def _before_fork() -> None:
    """Defers signals until the child has its own handlers. Python would discard one that arrives earlier."""
    if _STOPS:
        own_signals()
    _FORKING.mask = signal.pthread_sigmask(signal.SIG_BLOCK, DEFAULTS) if _STOPS else None


def _after_fork() -> None:
    if (mask := getattr(_FORKING, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_child() -> None:
    """A child runs no worker, and the previous handlers may belong to the parent's event loop."""
    for number in _PREVIOUS_HANDLERS:
        signal.signal(number, DEFAULTS[number])
    if _STOPS and (multiprocessing := sys.modules.get("multiprocessing.util")):
        multiprocessing.register_after_fork(protect_child, protect_child)
    _PREVIOUS_HANDLERS.clear()
    _STOPS.clear()
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_reset_child)


@contextlib.contextmanager
def stop_on_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Calls `stop` on the running loop at the first SIGINT or SIGTERM. Only the main thread receives signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = asyncio.get_running_loop()
    first_at: float | None = None

    def stop_all(number: int, _: object) -> None:
        nonlocal first_at
        if first_at is None:
            first_at = time.monotonic()
            text = "stopping; to exit immediately, send the signal again after %d s"
            loop.call_soon_threadsafe(log.info, text, DUPLICATE_SECONDS)
            for each in _STOPS:
                loop.call_soon_threadsafe(each)
        elif time.monotonic() - first_at >= DUPLICATE_SECONDS:
            _restore()
            signal.raise_signal(number)

    _STOPS.append(stop)
    if len(_STOPS) == 1:
        _PROTECTION.enter_context(protecting_new_children())
        for number in DEFAULTS:
            _PREVIOUS_HANDLERS[number] = signal.signal(number, stop_all)
    try:
        yield
    finally:
        if stop in _STOPS:
            _STOPS.remove(stop)
        if not _STOPS:
            _restore()
