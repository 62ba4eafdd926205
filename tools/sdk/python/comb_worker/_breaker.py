"""Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt.

An operation that fails repeatedly counts once, and lookups continue during the pause. Probes start after a second, at
intervals that double up to 12 seconds, or up to a minute for operations that have already failed here. They alternate
between the newest ready partition and other places. A failed probe uses the operation's failure budget like any unknown
outcome.

After three failed probes, the worker tries the next messages of one partition: up to 64 times `pause_after`, or 6 times
without a lookup. It then tries four places a second all over the backlog: up to 6 times `pause_after`, or twice without
a lookup. After a success, pops stay at that place for 30 seconds. The number of unknown outcomes that pauses the worker
also doubles, up to 8 times `pause_after`, until no new operation has failed for a minute.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Iterator

from ._errors import ConfigurationError
from ._messages import MAX_BACKOFF_SECONDS
from ._transport import log

# The longest wait for a probe with a message that has not failed here. Every second probe takes the newest one.
MAX_PROBE_SECONDS = 12
# After a successful probe, pops stay at its position for this long, because the front may still be bad.
STAY_SECONDS = 30
MAX_REMEMBERED = 10_000
# The first probes are followed by a search: a limited number of quick probes. A run of bad messages can hide the
# healthy ones in every partition, so the search first follows one partition, and then spreads over the backlog.
FIRST_PROBES = 3
# The probes of both parts, as multiples of the limit. There are fewer if each unknown outcome needs an operator.
SEARCH_FACTORS, MANUAL_SEARCH_FACTORS = (64, 6), (6, 2)
# Repeats are delivered before the rest of their partition, so they are deferred for this long after each step in it.
DEFER_SECONDS = 10
SEARCH_SECONDS = 0.25
# A successful probe shows that bad and healthy messages may be mixed, so it doubles the run that opens the breaker.
# If it was in the followed partition, the rest of that search may be used for the runs in the other partitions.
# The configured limit applies again after a minute without a newly failed operation.
MAX_TOLERANCE = 8


def _position(probe: int, searching: bool) -> int:
    """Where in the backlog the n-th probe looks, in percent from the oldest partition."""
    if searching:
        return probe * 61 % 100 + 1
    if probe < FIRST_PROBES:
        return (100, 50, 0)[probe]
    return 100 if probe % 2 else random.randrange(100)


class Breaker:
    """Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time."""

    def __init__(self, queue: str, limit: int) -> None:
        if not isinstance(limit, int) or limit < 0:
            raise ConfigurationError(f"pause_after is {limit!r}; use a whole number, or 0 to never pause")
        self._queue, self._limit = queue, limit
        # One message that keeps failing says nothing about the others, so each operation counts once.
        self._failed: dict[str, None] = {}
        self._count = self._probes = self._position = self._spare = 0
        self._probing = self._searching = False
        self._tolerance, self._tolerant_until = 1, 0.0
        self._delay = self._probe_at = self._repeat_at = self._pop_at = self._stay_until = self._followed_at = 0.0
        self._followed, self._depth, self._follows_next, self._defers_until = "", 0, False, 0.0

    @property
    def is_open(self) -> bool:
        return 0 < self._limit * self._tolerance <= self._count

    @property
    def position(self) -> int:
        """The `probe` parameter of the next pop."""
        return self._position if self.is_open or time.monotonic() < self._stay_until else 0

    def _blocks(self, until: float) -> bool:
        return self.is_open and (self._probing or time.monotonic() < until)

    async def wait(self) -> str | None:
        """Returns when a message may be popped, with the partition if the probe needs a certain one."""
        while self._blocks(max(self._probe_at, self._pop_at)):
            await asyncio.sleep(0.1)
        now, follows, self._follows_next = time.monotonic(), self._follows_next, False
        is_quick = self._searching and now < self._probe_at + self._delay and not follows
        self._pop_at = now + (SEARCH_SECONDS if is_quick else max(1, self._delay / MAX_PROBE_SECONDS))
        return self._followed if follows else None

    def deferral(self, operation: str, partition: str) -> float | None:
        """The delay for a repeat that is in the way of the search. It grows, so that the search gets past all."""
        if not self.is_open or operation not in self._failed:
            return None
        now, self._position = time.monotonic(), 100  # from there, the daemon looks furthest for a new message
        if not self._depth or now >= self._defers_until:
            return None
        if partition == self._followed:
            self._follows_next, self._pop_at = True, now
        return min(1 + now - self._followed_at, MAX_BACKOFF_SECONDS)

    @contextlib.contextmanager
    def admission(self, operation: str, partition: str) -> Iterator[bool]:
        """Yields whether the handler may be called. Repeats wait longer, because each uses up a failure budget."""
        if not self.is_open or self._blocks(self._repeat_at if operation in self._failed else self._probe_at):
            if self._depth and partition == self._followed and operation not in self._failed:
                self._follows_next = True  # another probe came in between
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
            self._stay_until = time.monotonic() + STAY_SECONDS
            self._tolerance = max(min(2 * self._tolerance, MAX_TOLERANCE), self._spare)
        self._delay = self._count = self._probes = self._depth = 0
        self._follows_next = False

    def unknown(self, operation: str, partition: str, resolves_itself: bool) -> None:
        now, was_open, is_new = time.monotonic(), self.is_open, operation not in self._failed
        if is_new:
            if now > self._tolerant_until:
                self._tolerance = 1
            self._count, self._tolerant_until = self._count + 1, now + MAX_BACKOFF_SECONDS
        self._failed[operation] = None
        if len(self._failed) > MAX_REMEMBERED:
            del self._failed[next(iter(self._failed))]
        if not self.is_open or (was_open and not self._probing):
            return
        if not was_open and self._tolerance > 1:  # the handler works, so the search starts at once
            self._probes, self._delay = FIRST_PROBES, 1
        depth, width = SEARCH_FACTORS if resolves_itself else MANUAL_SEARCH_FACTORS
        if self._probes == FIRST_PROBES and is_new:
            self._followed, self._depth, self._probes = partition, depth * self._limit, self._probes + 1
            self._followed_at = now
        if self._depth and partition == self._followed and is_new:
            self._defers_until = now + DEFER_SECONDS
            self._depth, self._follows_next = self._depth - 1, True
            self._probe_at = self._repeat_at = self._pop_at = now
            self._position, self._spare = 100, self._depth // self._limit
            return
        self._spare = 0
        self._searching = is_new and 0 <= self._probes - FIRST_PROBES < width * self._limit
        if not self._searching:
            self._delay = min(max(1, 2 * self._delay), MAX_BACKOFF_SECONDS)
        delay = SEARCH_SECONDS if self._searching else min(self._delay, MAX_PROBE_SECONDS)
        self._probe_at, self._repeat_at = now + delay, now + self._delay
        self._position = _position(self._probes, self._searching)
        # Only a new operation can start the search, so a repeat must not take its turn.
        if self._probes != FIRST_PROBES:
            self._probes += 1
        log.error(
            "pausing the effect on %r after repeated unknown outcomes; probing with one message in %g s. "
            "If only some messages are bad, raise NoEffect for those that certainly had none, or increase pause_after",
            self._queue,
            delay,
        )
