"""Decides which pushes share a request. It does no I/O; see docs/adr/0080-libraries-combine-requests.md.

A call is sent after the earlier calls for its partitions have ended, or in the same request as they are.

The calls of a failed request continue in channels of their own. Only MAX_TURNS of those send to a shard at a time,
which bounds the connections. The others wait in one line per queue, and the lines take turns, so a full queue cannot
starve another.

Calls that arrive during a request share the next one, up to 1,000 messages or 512 KiB, or 256 delayed messages. Each
keeps its own trace context. A shared request that fails is halved until each error belongs to one call. After one to
two seconds, calls for other partitions stop waiting for a slow request.
"""

import bisect
import copy
import itertools
import operator
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from ._errors import CombError, Rejected
from ._messages import Json
from ._shards import NO_MAP, MapChanged, ShardMap

MAX_MESSAGES = 1000
MAX_BYTES = 512 * 1024
MAX_REQUESTS = 4
MAX_TOKENS = 1024
MAX_TURNS = 16
# After this time, a request no longer delays the calls for other partitions.
SLOW_SECONDS = 1

Outcome = list[Json] | Exception
Identity = tuple[str, str, str]
"""The queue, partition and transaction id of a message."""
Line = tuple[str, bool, int]
"""A queue, or "" for several, whether the calls are resends, and the shard."""


@dataclass(eq=False, slots=True)
class Entry:
    """One call of `push` or `push_many`, or its part for one shard."""

    ids: list[Identity]
    items: str
    """Its messages as JSON, separated by commas."""
    resend_until: float
    number: int
    partitions: list["Partition"]
    channel: "Channel | None" = None
    """None unless the caller is waiting for an outcome."""
    is_sent: bool = False
    shard: int = 0
    plan: ShardMap = NO_MAP


@dataclass(eq=False, slots=True)
class Partition:
    key: tuple[str, str]
    entries: list[Entry]
    """The unfinished calls, oldest first."""
    sent: int = 0
    """How many of them are in flight."""


@dataclass(eq=False, slots=True)
class Channel:
    """Calls that may share a request."""

    token: str | None
    shard: int
    line: Line | None = None
    """Where it waits for a turn. The channel in which calls start needs none."""
    ready: OrderedDict[Entry, None] = field(default_factory=OrderedDict)
    """The unsent calls that are first in all their partitions."""
    requests: int = 0
    busy_until: float = 0


@dataclass
class Request:
    channel: Channel
    entries: list[Entry] = field(default_factory=list)
    partitions: dict[Partition, None] = field(default_factory=dict)
    messages: int = 0

    def may_add(self, entry: Entry) -> bool:
        for each in entry.partitions:
            if entry.is_sent or each.entries[each.sent] is not entry or (each.sent and each not in self.partitions):
                return False
        return entry.channel is self.channel

    def is_early_resend(self) -> bool:
        """Whether it resends a call that has time for another attempt."""
        return bool(self.channel.line and self.channel.line[1]) and time.monotonic() < self.entries[0].resend_until


_number = operator.attrgetter("number")


def _concerns_all(error: Exception) -> bool:
    if isinstance(error, Rejected):
        is_outage = error.status >= 500 or error.code == "wrong_shard"
        return is_outage and error.code not in ("encryption_key_missing", "storage_full")
    return True


class Schedule:
    def __init__(
        self,
        start: Callable[[Entry, Channel], None],
        notify: Callable[[Entry, Outcome], None],
        max_messages: int | None = None,
    ) -> None:
        """`start` arranges a later `take` on behalf of a call, and `notify` passes an outcome to its caller."""
        self._start, self._notify, self._max_messages = start, notify, max_messages or MAX_MESSAGES
        self._partitions: dict[tuple[str, str], Partition] = {}
        self._shared: dict[tuple[str | None, int], Channel] = {}
        self._numbers = itertools.count()
        self._turns: set[Channel] = set()
        self._lines: OrderedDict[Line, OrderedDict[Channel, None]] = OrderedDict()

    def add(self, ids: list[Identity], items: str, resend_until: float, replaces: Entry | None = None) -> Entry:
        """Gives a call its position, which it keeps across resends until `remove`.

        A part of an unsent call can take the position of that call, which must then be removed.
        """
        entry = Entry(ids, items, resend_until, replaces.number if replaces else next(self._numbers), [])
        for key in {each[:2] for each in ids}:
            if (partition := self._partitions.get(key)) is None:
                partition = self._partitions[key] = Partition(key, [])
            bisect.insort(partition.entries, entry, key=_number)
            entry.partitions.append(partition)
        return entry

    def submit(self, entry: Entry, token: str | None, alone: bool) -> None:
        if alone:
            entry.channel = Channel(token, entry.shard, (entry.ids[0][0], True, entry.shard))
        else:
            if len(self._shared) > MAX_TOKENS:
                self._shared.clear()
            key = token, entry.shard
            entry.channel = self._shared.get(key) or self._shared.setdefault(key, Channel(*key))
        self.offer(entry)

    def remove(self, entry: Entry) -> None:
        """Withdraws a call. One that is in flight holds its partitions until the request ends."""
        if channel := entry.channel:
            channel.ready.pop(entry, None)
            entry.channel = None
            self._release_if_idle(channel)
        if not entry.is_sent:
            for partition in self._unlink(entry):
                self._advance(partition)

    def _unlink(self, entry: Entry) -> list[Partition]:
        partitions, entry.partitions = entry.partitions, []
        for each in partitions:
            del each.entries[bisect.bisect_left(each.entries, entry.number, key=_number)]
        return partitions

    def _advance(self, partition: Partition) -> None:
        if partition.entries:
            self.offer(partition.entries[0])
        else:
            del self._partitions[partition.key]

    def offer(self, entry: Entry) -> None:
        """Starts a request for this call if nothing is in its way."""
        if not (channel := entry.channel) or entry.is_sent:
            return
        if entry not in channel.ready:
            for partition in entry.partitions:
                if partition.entries[0] is not entry:
                    return
            channel.ready[entry] = None
        self._wake(channel)

    def _release_if_idle(self, channel: Channel) -> None:
        """Takes a channel without calls out of its line, or passes its turn on."""
        if not channel.line or channel.ready or channel.requests:
            return
        if channel in (waiting := self._lines.get(channel.line, OrderedDict())):
            del waiting[channel]
            if not waiting:
                del self._lines[channel.line]
        self._turns.discard(channel)
        while self._has_turn(channel.shard) and (line := next((x for x in self._lines if x[2] == channel.shard), None)):
            waiting = self._lines.pop(line)
            following, _ = waiting.popitem(last=False)
            if waiting:
                self._lines[line] = waiting
            self._wake(following)

    def _has_turn(self, shard: int) -> bool:
        return sum(channel.shard == shard for channel in self._turns) < MAX_TURNS

    def _wake(self, channel: Channel) -> None:
        if channel.line and channel.ready and channel not in self._turns:
            if not self._has_turn(channel.shard):
                self._lines.setdefault(channel.line, OrderedDict())[channel] = None
                return
            self._turns.add(channel)
        if channel.ready and (now := time.monotonic()) >= channel.busy_until and channel.requests < MAX_REQUESTS:
            channel.busy_until = now + SLOW_SECONDS
            self._start(next(iter(channel.ready)), channel)

    def take(self, channel: Channel) -> Request:
        """Fills a request. Pass it to `finish`, even if it is empty."""
        request, followers, ids, size = Request(channel), deque[Entry](), set[Identity](), 0
        channel.requests += 1
        while channel.ready or followers:
            if channel.ready:
                entry = next(iter(channel.ready))
            # The daemon merges equal ids within a request, even in a queue without deduplication.
            elif not (request.may_add(entry := followers.popleft()) and ids.isdisjoint(entry.ids)):
                continue
            size += len(entry.items)
            if request.entries and (size > MAX_BYTES or request.messages + len(entry.ids) > self._max_messages):
                channel.busy_until = 0
                break
            channel.ready.pop(entry, None)
            entry.is_sent = True
            ids.update(entry.ids)
            request.entries.append(entry)
            request.messages += len(entry.ids)
            for partition in entry.partitions:
                request.partitions[partition] = None
                partition.sent += 1
                if partition.sent < len(partition.entries):
                    followers.append(partition.entries[partition.sent])
        self._wake(channel)
        return request

    def finish(self, request: Request, outcome: Outcome) -> None:
        if isinstance(outcome, Exception):
            self._split(request, outcome)
        else:
            end = 0
            for entry in request.entries:
                start, end = end, end + len(entry.ids)
                entry.channel = None
                self._notify(entry, outcome[start:end])
            for partition in request.partitions:
                del partition.entries[: partition.sent]
        request.channel.requests -= 1
        request.channel.busy_until = 0
        for partition in request.partitions:
            partition.sent = 0
            self._advance(partition)
        self._wake(request.channel)
        self._release_if_idle(request.channel)

    def _split(self, request: Request, error: Exception) -> None:
        """Sends each half again, so that a call fails only for its own reasons. Queues are separated first."""
        count, queues = len(request.entries), sorted({entry.ids[0][0] for entry in request.entries})
        token, shard = request.channel.token, request.channel.shard
        line = (queues[0] if len(queues) == 1 else "", False, shard)
        halves = Channel(token, shard, line), Channel(token, shard, line)
        is_final = count == 1 or isinstance(error, MapChanged)
        for index, entry in enumerate(request.entries):
            entry.is_sent = False
            if not entry.channel:
                self._unlink(entry)
            elif is_final or (_concerns_all(error) and time.monotonic() >= entry.resend_until):
                entry.channel = None
                self._notify(entry, copy.copy(error) if count > 1 and isinstance(error, CombError) else error)
            elif len(queues) > 1:
                entry.channel = halves[entry.ids[0][0] >= queues[len(queues) // 2]]
            else:
                entry.channel = halves[2 * index // count]
