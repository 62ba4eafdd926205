"""Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt."""

import asyncio
import contextlib
import time
from collections.abc import Iterator

from ._errors import ConfigurationError
from ._subscription import MAX_BACKOFF_SECONDS
from ._transport import log


class Breaker:
    """Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time."""

    def __init__(self, queue: str, limit: int) -> None:
        if not isinstance(limit, int) or limit < 0:
            raise ConfigurationError(f"pause_after is {limit!r}; use a whole number, or 0 to never pause")
        self._queue, self._limit = queue, limit
        # One message that keeps failing says nothing about the others, so each operation counts once.
        self._unknown: set[str] = set()
        self._probing = False
        self._delay = self._probe_at = self._pop_at = 0.0

    @property
    def is_open(self) -> bool:
        return 0 < self._limit <= len(self._unknown)

    def _blocks(self, until: float) -> bool:
        return self.is_open and (self._probing or time.monotonic() < until)

    async def wait(self) -> None:
        """Returns when a message may be popped."""
        while self._blocks(max(self._probe_at, self._pop_at)):
            await asyncio.sleep(0.1)
        self._pop_at = time.monotonic() + 1

    @contextlib.contextmanager
    def admission(self) -> Iterator[bool]:
        """Yields whether the handler may be called."""
        if not self.is_open or self._blocks(self._probe_at):
            yield not self.is_open
            return
        self._probing = True
        try:
            yield True
        finally:
            self._probing = False

    def known(self) -> None:
        if self.is_open:
            log.warning("resuming the effect on %r: an outcome is known again", self._queue)
        self._unknown.clear()
        self._delay = 0

    def unknown(self, operation: str) -> None:
        if len(self._unknown) < self._limit:
            self._unknown.add(operation)
        elif not self._probing:
            return
        if self.is_open:
            self._delay = min(max(1, 2 * self._delay), MAX_BACKOFF_SECONDS)
            self._probe_at = time.monotonic() + self._delay
            log.error(
                "pausing the effect on %r after repeated unknown outcomes; probing with one message in %g s",
                self._queue,
                self._delay,
            )
