"""Messages and the results of requests."""

import math
import os
import time
import uuid
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any, Literal, Self, TypeVar

from ._errors import ConfigurationError

T = TypeVar("T")
Json = dict[str, Any]
ResultId = str | int | uuid.UUID
AckStatus = Literal["completed", "failed", "retry", "dlq"]

DEFAULT_GROUP = "__QUEUE_MODE__"
MAX_BACKOFF_SECONDS = 60
_VARIANT = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))


def assembled(cls: type[T], fields: Json) -> T:
    """A frozen dataclass with all its fields. That is several times as fast as its constructor, and checks nothing."""
    instance = object.__new__(cls)
    object.__setattr__(instance, "__dict__", fields)
    return instance


@lru_cache(1)
def _time_part(milliseconds: int) -> str:
    return f"{milliseconds >> 16:08x}-{milliseconds & 0xFFFF:04x}-7"


def random_id() -> str:
    """A UUIDv7, which the daemon deduplicates most cheaply. `uuid.uuid7` would need Python 3.14."""
    digits = os.urandom(10).hex()
    return f"{_time_part(time.time_ns() // 1_000_000)}{digits[:3]}-{_VARIANT[digits[3]]}{digits[4:7]}-{digits[7:19]}"


class GeneratedId(str):
    """A transaction id that the caller did not choose, so that a routing key may be added to it."""

    sent_as: str | None = None


def generated_id() -> str:
    return GeneratedId(random_id())


def check_delay(delay: object, at: object) -> None:
    if delay is not None and at is not None:
        raise ConfigurationError("delay and at are both set; pass only one")
    if at is not None and not (isinstance(at, datetime) and at.utcoffset() is not None):
        raise ConfigurationError(f"at is {at!r}; pass a datetime with a time zone, such as datetime.now(UTC)")
    is_number = isinstance(delay, int | float) and not isinstance(delay, bool) and -math.inf < delay < math.inf
    if not (delay is None or is_number or isinstance(delay, timedelta)):
        raise ConfigurationError(f"delay is {delay!r}; pass a finite number of seconds or a timedelta, or use at")


@dataclass(frozen=True)
class Push:
    """A message to store. Pushing it again within the queue's deduplication window stores nothing."""

    queue: str
    data: Any
    _: KW_ONLY
    partition: str = "Default"
    transaction_id: str = field(default_factory=generated_id)
    headers: Mapping[str, str] = field(default_factory=dict, hash=False)
    delay: float | timedelta | None = None
    """The time, in seconds if it is a number, after which the daemon appends the message to its queue."""
    at: datetime | None = None
    """Like `delay`, as a point in time on the daemon's clock."""

    def __post_init__(self) -> None:
        if self.delay is not None or self.at is not None:
            check_delay(self.delay, self.at)
        if not isinstance(self.headers, (dict, Mapping)):  # the first is much cheaper to test
            raise ConfigurationError(f"headers has the type {type(self.headers).__name__}; pass a dict of strings")
        for name, value in self.headers.items():
            if not (isinstance(name, str) and isinstance(value, str)):
                raise ConfigurationError(f"the name or value of the header {name!r} is not a string; convert it")


@dataclass(frozen=True)
class PushResult:
    message_id: str
    transaction_id: str
    offset: int
    """The position in its partition, or -1 for a delayed message and its duplicates."""
    duplicate: bool
    """The partition already had this transaction id, so nothing was stored."""
    payload_differs: bool
    """False in every result that a push returns, because it raises if the original has other data."""
    partition: str = field(default="Default", compare=False, kw_only=True)
    """The partition that was used. For a delayed message it is the requested one, before `autoPartitions` applies."""
    deliver_at: datetime | None = field(default=None, compare=False, kw_only=True)
    """When a delayed message is due. A duplicate may have no such time."""


@dataclass(frozen=True)
class AckResult:
    success: bool
    error: str | None


@dataclass(frozen=True)
class Message:
    """A delivered message. `operation` is set if the consumer group has a contract.

    `transaction_id` is the id that it was pushed with, even after a replay. An ack that you build needs `ack_id`.
    """

    data: Any = field(repr=False)
    id: str
    transaction_id: str
    partition: str
    partition_id: str
    offset: int
    group: str
    lease_id: str
    delivery_attempt: int
    operation: Json = field(repr=False)
    queue: str = field(default="", kw_only=True)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False, kw_only=True)
    ack_id: str = field(default="", repr=False, kw_only=True)
    """The `transactionId` of its ack, which is `dlq:…` after a replay."""

    @classmethod
    def parse_all(cls, pop: Json | None, queue: str = "") -> list[Self]:
        """The messages in the response to a pop."""
        return [
            assembled(
                cls,
                {
                    "data": item["data"],
                    "id": item["id"],
                    "transaction_id": item.get("originalTransactionId", item["transactionId"]),
                    "ack_id": item["transactionId"],
                    "partition": item["partition"],
                    "partition_id": item["partitionId"],
                    "offset": item["offset"],
                    "group": item["consumerGroup"],
                    "lease_id": item["leaseId"],
                    "delivery_attempt": item["deliveryAttempt"],
                    "operation": item.get("operation", {}),
                    "queue": queue,
                    "headers": item.get("headers", {}),
                },
            )
            for item in (pop["messages"] if pop else [])
        ]


def seconds_between(start: str, end: str) -> float:
    """The difference between two of the daemon's timestamps."""
    return (datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds()


def attempt_id(operation: Json) -> str:
    """An owner makes one attempt, and every owner has a new fence."""
    return f"fence-{operation['fence']}"


def ack_item(message: Message, status: AckStatus, error: str | None = None, delay: float | None = None) -> Json:
    item: Json = {
        "transactionId": message.ack_id or message.transaction_id,
        "partitionId": message.partition_id,
        "leaseId": message.lease_id,
        "status": status,
    }
    if error is not None:
        item["error"] = error[:4096]
    if delay is not None:
        item["retryAfterMs"] = round(delay * 1000)
    return item
