"""Leases and their batches. The worker's event loop and its keeper thread both use them."""

import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from ._messages import Json, Message, ack_item

# Without a rate limit, messages may start for this long after their pop or a permit.
PERMIT_SECONDS = 0.25
RESULT_STEPS = ("confirm", "handoff", "commit")
MAX_FINISHED = 10_000


@dataclass(eq=False)
class Lease:
    """The lease of one pop."""

    id: str = ""
    batches: set["Batch"] = field(default_factory=set)
    """Those that have not been reported."""
    needs_release: bool = False
    """A report has left a partition leased."""
    share: Callable[[list[Json]], Awaitable[list[Json] | None]] | None = None
    """Sends steps with those of other batches. After None, the caller must send them itself."""
    is_ending: bool = False
    is_suspect: bool = False
    runs_alone: bool = False
    has_finished_one: bool = False
    permitted_until: float = 0
    renewed_at: float = 0
    parallel: float = 1
    """The number of handlers that its batches can keep busy."""

    def permit(self, response: Json) -> None:
        self.permitted_until = 0 if response["limited"] else time.monotonic() + PERMIT_SECONDS


@dataclass(eq=False)
class Batch:
    """Messages that run in order under one lease, and what has not been reported about them yet."""

    messages: list[Message]
    steps: list[Json] = field(default_factory=list)
    acks: list[Json] = field(default_factory=list)
    confirmed: set[str] = field(default_factory=set)
    lease: Lease = field(default_factory=Lease)
    completed: int = 0
    """The number of messages that are complete."""
    is_traced: bool = True
    heartbeat: Json | None = None
    """Progress to report with the next renewal."""
    crashed: bool = False
    overdue: Awaitable[None] | None = None
    """Follows a thread that outlives the batch. It counts towards `concurrency` until it ends."""
    is_done: bool = False
    """No more handlers run, and the report is under way."""
    is_flushing: bool = False
    is_lost: bool = False
    """The daemon has rejected an early report."""
    reported: dict[int, Json] = field(default_factory=dict)
    """The steps and acks of early reports, by their identity."""

    def complete(self, count: int = 1) -> None:
        """Completes the next messages."""
        for message in self.messages[self.completed : self.completed + count]:
            self.acks.append(ack_item(message, "completed"))
            self.lease.has_finished_one = True
        self.completed += count

    def hand_back(self, first: Message, delay: float = 0) -> None:
        """Returns the messages from `first` on. With a delay, the delivery does not count towards `maxDeliveries`."""
        self.acks.append(ack_item(first, "retry", delay=delay))

    def unreported(self, items: list[Json]) -> list[Json]:
        return [item for item in items.copy() if id(item) not in self.reported] if self.reported else items.copy()

    def finished_work(self) -> tuple[list[Json], list[Json]]:
        """The steps and acks that may be sent while the batch runs."""
        # The acks are read first, so that none lacks its steps.
        acks = [ack for ack in self.unreported(self.acks) if ack["status"] == "completed"]
        steps = [step for step in self.unreported(self.steps) if step["step"] in RESULT_STEPS]
        # If such an ack were resent, it would complete the next message with its id.
        counts = Counter((it.partition_id, it.ack_id) for it in self.messages) if acks else {}
        repeats = (n for n, ack in enumerate(acks) if counts.get((ack["partitionId"], ack["transactionId"]), 0) > 1)
        return steps, acks[: next(repeats, None)]


def condensed(acks: list[Json]) -> list[Json]:
    """The acks of a consumer's batch without those that the last completion implies.

    If an id is repeated, all are needed, because successive acks for it refer to successive messages.
    """
    if len(acks) < 2 or len({ack["transactionId"] for ack in acks}) < len(acks):
        return acks
    return acks[-1:] if acks[-1]["status"] == "completed" else acks[-2:]


class Finished:
    """The messages that a consumer has finished, and whose acks the daemon has not accepted."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._messages: dict[tuple[str, str], tuple[str, float | None]] = {}
        """The id of each message, and when its ack was rejected."""

    def __contains__(self, message: Message) -> bool:
        known, rejected_at = self._messages.get((message.partition_id, message.ack_id), ("", None))
        return known == message.id and (rejected_at is None or time.monotonic() < rejected_at + self._seconds)

    def add(self, messages: list[Message]) -> None:
        for message in messages:
            self._messages[message.partition_id, message.ack_id] = message.id, None
        if len(self._messages) > MAX_FINISHED:
            for key in list(self._messages)[: MAX_FINISHED // 10]:
                self._messages.pop(key, None)

    def settle(self, acks: list[Json], results: list[Json]) -> None:
        """Takes the acks of one batch. If they were condensed, the first result applies to those that were left out."""
        for ack, result in zip(acks, results[:1] * (len(acks) - len(results)) + results, strict=True):
            key = ack["partitionId"], ack["transactionId"]
            if ack["status"] != "completed":
                continue
            if result["success"]:
                self._messages.pop(key, None)
            elif known := self._messages.get(key):
                self._messages[key] = known[0], time.monotonic()
