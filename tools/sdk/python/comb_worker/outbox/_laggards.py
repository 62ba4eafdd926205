"""Keeps queues whose rows are being rejected from delaying the others.

Finding a rejected row takes several requests, so thousands of them at the head of the table would hold up every later
row for minutes. The relay therefore reads its batches without such queues, and tries them in the share of its time that
it gives to retries. The order within a queue is not affected.
"""

import time
from collections.abc import Iterable

LAG_SECONDS = 60
# Each is a parameter of a statement.
MAX_QUEUES = 10_000


def matches(pattern: str, queue: str) -> bool:
    """Applies a pattern of a policy, in which `*` stands for any text."""
    first, *rest = pattern.split("*")
    if not rest or not queue.startswith(first):
        return queue == pattern
    position = len(first)
    for part in rest[:-1]:
        if (position := queue.find(part, position)) < 0:
            return False
        position += len(part)
    return queue[position:].endswith(rest[-1])


class Laggards:
    """The queues, by `Row.pause_key`, that have had a new row rejected within LAG_SECONDS and none published since."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[float, bool]] = {}
        """When each entry ends, and whether its queue lags. The oldest is first."""

    def add(self, key: str, *, at_once: bool = True) -> None:
        """Without `at_once`, the queue lags only from its second rejection on."""
        lags = self._entries.pop(key, None) is not None or at_once
        self._entries[key] = time.monotonic() + LAG_SECONDS, lags
        if len(self._entries) > MAX_QUEUES:
            del self._entries[next(iter(self._entries))]

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._entries.pop(key, None)

    def current(self) -> list[str]:
        now = time.monotonic()
        self._entries = {key: entry for key, entry in self._entries.items() if entry[0] > now}
        return [key for key, (_, lags) in self._entries.items() if lags]
