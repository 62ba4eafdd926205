"""A process has one handler per signal, which all running workers share."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

from ._transport import log

_STOPS: list[Callable[[], object]] = []
_PREVIOUS_HANDLERS: dict[signal.Signals, Any] = {}


def _restore() -> None:
    while _PREVIOUS_HANDLERS:
        number, handler = _PREVIOUS_HANDLERS.popitem()
        signal.signal(number, handler or signal.SIG_DFL)


@contextlib.contextmanager
def stop_on_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Calls `stop` on the running loop at the first SIGINT or SIGTERM. Only the main thread receives signals."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop = asyncio.get_running_loop()

    def stop_all(*_: object) -> None:
        _restore()
        loop.call_soon_threadsafe(log.info, "stopping; send the signal again to exit immediately")
        for each in _STOPS:
            loop.call_soon_threadsafe(each)

    _STOPS.append(stop)
    if len(_STOPS) == 1:
        for number in (signal.SIGINT, signal.SIGTERM):
            _PREVIOUS_HANDLERS[number] = signal.signal(number, stop_all)
    try:
        yield
    finally:
        _STOPS.remove(stop)
        if not _STOPS:
            _restore()
