"""Functions that run on the application's own connection, in its transaction."""

import json
import logging
import secrets
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Protocol, overload

from .._calls import with_doubt
from .._errors import ConfigurationError
from .._messages import Json, Push, random_id
from .._tracing import creating
from . import _timers
from ._drivers import Dialect, Driver, Rows, check_dialect, run
from ._sql import DEFAULT_TABLE, Statements

# The highest values that a daemon can be configured to accept.
MAX_NAME_BYTES = 411
MAX_TRANSACTION_ID_BYTES = 65535
MAX_HEADERS, MAX_HEADER_NAME_BYTES, MAX_HEADERS_BYTES = 64, 256, 8192

log = logging.getLogger("comb_worker")


class AsyncConnection(Protocol):
    def commit(self) -> Awaitable[None]: ...


class Connection(Protocol):
    def commit(self) -> None: ...


@dataclass(frozen=True)
class Status:
    pending: int
    """All rows that wait to be published."""
    rejected: int
    """Rows that the daemon has rejected, or that reuse a transaction id with different data."""
    oldest_seconds: float
    """The age of the oldest row, or 0."""


def _encode(value: object) -> str:
    return json.dumps(value, allow_nan=False, separators=(",", ":"))


def _check(push: Push) -> None:
    """A message that no daemon accepts fails here, instead of blocking its partition later."""
    for field in ("queue", "partition", "transaction_id"):
        if not isinstance(value := getattr(push, field), str) or not value or "\0" in value:
            raise ConfigurationError(f"{field} is {value!r}; pass a string that is not empty and has no NUL")
    if len((push.queue + push.partition).encode()) > MAX_NAME_BYTES:
        raise ConfigurationError(f"queue and partition together exceed {MAX_NAME_BYTES} bytes; use shorter names")
    if len(push.transaction_id.encode()) > MAX_TRANSACTION_ID_BYTES:
        raise ConfigurationError(f"transaction_id exceeds {MAX_TRANSACTION_ID_BYTES} bytes; use a shorter one")
    size = len(json.dumps(dict(push.headers), ensure_ascii=False, separators=(",", ":")).encode())
    valid_names = all(0 < len(name.encode()) <= MAX_HEADER_NAME_BYTES for name in push.headers)
    if len(push.headers) > MAX_HEADERS or size > MAX_HEADERS_BYTES or not valid_names:
        raise ConfigurationError(
            f"invalid headers; use at most {MAX_HEADERS}, with names of 1 to {MAX_HEADER_NAME_BYTES} bytes, "
            f"and {MAX_HEADERS_BYTES} bytes of JSON in all"
        )


@overload
def add(
    connection: Connection,
    queue: str,
    data: Any,
    *,
    partition: str = ...,
    transaction_id: str | None = ...,
    headers: Mapping[str, str] | None = ...,
    delay: float | timedelta | None = ...,
    at: datetime | None = ...,
    table: str = ...,
) -> str: ...
@overload
def add(
    connection: AsyncConnection,
    queue: str,
    data: Any,
    *,
    partition: str = ...,
    transaction_id: str | None = ...,
    headers: Mapping[str, str] | None = ...,
    delay: float | timedelta | None = ...,
    at: datetime | None = ...,
    table: str = ...,
) -> Awaitable[str]: ...
def add(
    connection: object,
    queue: str,
    data: Any,
    *,
    partition: str = "Default",
    transaction_id: str | None = None,
    headers: Mapping[str, str] | None = None,
    delay: float | timedelta | None = None,
    at: datetime | None = None,
    table: str = DEFAULT_TABLE,
) -> object:
    """Adds a message to the connection's transaction, and returns its transaction id. A `Relay` publishes it.

    The options are those of `Client.push`, and a `delay` counts from this call. With an asynchronous connection, await
    the result.

    A delay is at most 10 years, and a delayed message has at most 1 MiB of data. A session with `autoflush` is flushed
    first. With OpenTelemetry, the call records the span `create QUEUE`. The relay deletes a duplicate, and keeps a row
    with a known id and other data as rejected.

    A generated id has no routing key. For a named partition of a spread queue with a contract, pass an id such as
    `{customer-9}order-4711`; otherwise the row is rejected with `cross_shard`.
    """
    name = random_id() if transaction_id is None else transaction_id
    push = Push(queue, data, partition=partition, transaction_id=name, headers=headers or {})
    _check(push)
    push = with_doubt(push)  # after the check, because this header does not count towards MAX_HEADERS
    payload, timing = _encode(data), _timers.timing(delay, at)
    if timing and len(payload) > _timers.MAX_PAYLOAD_BYTES:
        raise ConfigurationError("the data of a delayed message exceeds 1 MiB; store it elsewhere and pass a reference")
    with creating(push) as traced:
        context = {header: value for header, value in traced.items() if push.headers.get(header) != value}
    values: Json = {"payload": payload, "trace_context": _encode(context) if context else None}
    if timing:
        values |= _timers.columns(name, {"op": "push", "partition": partition, "headers": dict(push.headers), **timing})
    else:
        values |= {"partition": partition, "headers": _encode(dict(push.headers)) if push.headers else None}
    return _insert(connection, table, push, values, name)


@overload
def cancel(
    connection: Connection, queue: str, transaction_id: str, partition: str | None = ..., *, table: str = ...
) -> None: ...
@overload
def cancel(
    connection: AsyncConnection, queue: str, transaction_id: str, partition: str | None = ..., *, table: str = ...
) -> Awaitable[None]: ...
def cancel(
    connection: object, queue: str, transaction_id: str, partition: str | None = None, *, table: str = DEFAULT_TABLE
) -> object:
    """Cancels a delayed message when the connection's transaction commits, in every partition unless one is named.

    The message can be in the outbox or in the daemon. Nothing happens if it has been delivered, or never existed.
    Pass the `table` to which it was added.
    """
    push = Push(queue, None, partition="Default" if partition is None else partition, transaction_id=transaction_id)
    _check(push)
    operation = {"op": "withdraw"} | ({} if partition is None else {"partition": partition})
    values = {"payload": "", "trace_context": None, **_timers.columns(transaction_id, operation)}
    return _insert(connection, table, push, values, None)


def _insert(connection: object, table: str, push: Push, values: Json, result: str | None) -> object:
    def plan(driver: Driver) -> list[str]:
        if driver.autocommits():
            raise ConfigurationError(
                "the connection is in autocommit mode, so the message would not commit together with your changes; "
                "call outbox.add and outbox.cancel inside a transaction, such as connection.transaction() or "
                "transaction.atomic()"
            )
        insert = Statements(driver.dialect, table).insert()
        # SQLite has RETURNING only from 3.35.
        return [insert, "SELECT 1 WHERE changes() > 0"] if driver.dialect == "sqlite" else [f"{insert} RETURNING 1"]

    def check(inserted: Rows) -> str | None:
        # Not an error, because a trigger can also move the row to a child table.
        if not inserted:
            log.warning("the INSERT into %s stored no row; if a trigger has dropped it, its message is lost", table)
        return result

    names = {"token": secrets.token_hex(8), "queue": push.queue, "transaction_id": push.transaction_id}
    return run(connection, plan, names | values, check)


def schema(dialect: Dialect, *, table: str = DEFAULT_TABLE) -> list[str]:
    """The statements that create the outbox in "postgresql" or "sqlite", for a migration tool."""
    return Statements(check_dialect(dialect), table).schema()


@overload
def create_table(connection: Connection, *, table: str = ...) -> None: ...
@overload
def create_table(connection: AsyncConnection, *, table: str = ...) -> Awaitable[None]: ...
def create_table(connection: object, *, table: str = DEFAULT_TABLE) -> object:
    """Creates the outbox unless it exists. It does not commit."""
    return run(connection, lambda driver: Statements(driver.dialect, table).create(), {}, lambda _: None)


@overload
def status(connection: Connection, *, table: str = ...) -> Status: ...
@overload
def status(connection: AsyncConnection, *, table: str = ...) -> Awaitable[Status]: ...
def status(connection: object, *, table: str = DEFAULT_TABLE) -> object:
    """Measures the backlog, for a health check or a metric. It counts only the rows that the role can see."""

    def result(rows: Rows) -> Status:
        ((pending, rejected, age),) = rows
        return Status(pending, rejected, max(0.0, float(age)))

    return run(connection, lambda driver: [Statements(driver.dialect, table).status()], {}, result)
