"""The connections that wait for their next request, for the asynchronous and the blocking client."""

import contextlib
import math
import os
import select
import time
from collections import deque
from typing import Generic, Protocol, TypeVar

IDLE_SECONDS = 15


class Connection(Protocol):
    def fileno(self) -> int:
        """It is negative once the connection is closed."""

    def close(self) -> None: ...


C = TypeVar("C", bound=Connection)


def _has_ended(descriptor: int) -> bool:
    """An idle connection is readable only if it has ended. An event loop may not have noticed that yet."""
    if descriptor < 0:
        return True
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])
    (poll := select.poll()).register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


class Idle(Generic[C]):
    """Threads share it, and forked processes do not. It has no lock, because a fork could inherit one that is held."""

    def __init__(self, limit: float = math.inf) -> None:
        self._limit = limit
        self._connections: dict[tuple[int, str], deque[tuple[float, C]]] = {}
        """By process and URL, with the time at which each expires."""

    def take(self, base: str) -> C | None:
        idle = self._connections.get((os.getpid(), base))
        while idle:
            try:
                expires_at, connection = idle.pop()
            except IndexError:  # another thread was faster
                break
            if time.monotonic() < expires_at and not _has_ended(connection.fileno()):
                return connection
            connection.close()
        return None

    def put(self, base: str, connection: C) -> None:
        idle, now = self._connections.setdefault((os.getpid(), base), deque()), time.monotonic()
        idle.append((now + IDLE_SECONDS, connection))
        with contextlib.suppress(IndexError):
            if len(idle) > self._limit or idle[0][0] < now:
                idle.popleft()[1].close()

    def close(self) -> None:
        for idle in list(self._connections.values()):
            with contextlib.suppress(IndexError):
                while True:
                    idle.pop()[1].close()
