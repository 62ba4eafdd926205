"""Lets a `multiprocessing` child finish its call when a service manager or a terminal signals every process.

`terminate()` sends the same signal, and Python does not tell a handler who the sender is. So the program notes its own
signals in memory that it shares with its children, and a child obeys those at once.

A child of `spawn` or `forkserver` shares no memory with the program, so it is protected from SIGINT only.
"""

import contextlib
import functools
import mmap
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

# A service manager or terminal signals every process, and a launcher such as `uv run` forwards its own copy.
DUPLICATE_SECONDS = 2
DEFAULTS: dict[signal.Signals, Any] = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}

_SLOTS = 65_536
# A note expires, because process ids share slots and are reused.
_NOTE_SECONDS = 10
_KILL_SECONDS = 1


@functools.cache
def own_signals() -> "memoryview[float]":
    """When the note of each process id expires. The first call starts the recording, and must precede the fork."""
    expiries = memoryview(mmap.mmap(-1, 8 * _SLOTS)).cast("d")

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.kill", "os.killpg") and arguments[1] in DEFAULTS:
            expiries[abs(arguments[0]) % _SLOTS] = time.monotonic() + _NOTE_SECONDS

    sys.addaudithook(note)
    return expiries


def _is_own_signal() -> bool:
    return time.monotonic() < own_signals()[os.getpid() % _SLOTS]


def protect_child(_: object, is_forked: bool = True) -> None:
    """Makes this process ignore the first signal from outside the program, and its duplicates."""
    first_at: float | None = None

    def handle(number: int, _: object) -> None:
        nonlocal first_at
        first_at = first_at or time.monotonic()
        if (is_forked and _is_own_signal()) or time.monotonic() - first_at >= DUPLICATE_SECONDS:
            signal.signal(number, DEFAULTS[signal.Signals(number)])
            signal.raise_signal(number)

    def kill_if_stuck() -> None:
        """Python cannot run `handle` while the main thread is in native code."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while numbers := os.read(reader, 64):
            if signal.SIGTERM in numbers and _is_own_signal() and signal.getsignal(signal.SIGTERM) is handle:
                time.sleep(_KILL_SECONDS)
                signal.raise_signal(signal.SIGKILL)

    if not is_forked:
        signal.signal(signal.SIGINT, handle)
        return
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    threading.Thread(target=kill_if_stuck, name="comb-signals", daemon=True).start()
    for number in DEFAULTS:
        signal.signal(number, handle)


class _Protection:
    """Protects the process that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return protect_child, (None, False)


@contextlib.contextmanager
def protecting_new_children() -> Iterator[None]:
    """`multiprocessing` has no hook for such children, but sends each of them the settings of its parent."""
    settings = getattr(multiprocessing.current_process(), "_config", {})
    settings["comb_worker"] = _Protection()
    try:
        yield
    finally:
        settings.pop("comb_worker", None)
