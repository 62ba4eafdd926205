"""The relay's reads and writes of the outbox table."""

import contextlib
import json
import math
import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from .._errors import CombError, ConfigurationError
from .._messages import Json
from .._threads import Job, Threads
from ._connect import Opener, autocommitting
from ._drivers import Driver, Rows, Values
from ._lock import locked
from ._sql import Statements
from ._timers import KEY_PREFIX

CLOSE_SECONDS = 2


class DatabaseFailure(CombError):
    """A statement failed for a reason that may pass."""


class Row(NamedTuple):
    id: int
    token: str
    queue: str
    partition: str
    transaction_id: str
    payload: str
    headers: str | None
    trace_context: str | None
    rejections: int
    error: str | None
    age: float
    """Seconds since the row was added, by the database's clock."""
    cancelled: bool = False
    """A later row cancels this delayed message, so it is deleted without being sent."""
    stays: bool = False
    """This cancellation has yet to reach another shard, so it is not deleted."""

    @property
    def is_timer(self) -> bool:
        """Whether the row is a delayed message or a cancellation; see `_timers`."""
        return (self.headers or "").startswith("[")

    @property
    def identity(self) -> tuple[str, str, str]:
        return self.queue, self.partition, self.transaction_id

    @property
    def target(self) -> str | None:
        """The partition of its message. None in a cancellation for all partitions."""
        if not self.is_timer:
            return self.partition
        try:
            partition = _operation(self.headers).get("partition")
        except (ValueError, TypeError, RecursionError):  # it was edited by hand, and will be rejected
            partition = ""
        return None if partition is None and not self.payload else str(partition or "Default")

    @property
    def pause_key(self) -> str:
        """The delayed and the ordinary rows of a queue pause separately, so that a full queue holds no cancellation."""
        return ("d" if self.partition.startswith(KEY_PREFIX) else "o") + self.queue

    def item(self) -> Json:
        headers = {**json.loads(self.headers or "{}"), **json.loads(self.trace_context or "{}")}
        names = {"queue": self.queue, "partition": self.partition, "transactionId": self.transaction_id}
        return {**names, "payload": json.loads(self.payload), **({"headers": headers} if headers else {})}

    def timer(self) -> Json:
        operation: Json = _operation(self.headers) | {"queue": self.queue, "txn": self.transaction_id}
        if operation.get("op") == "withdraw":
            return operation
        if "delayMs" in operation:
            operation["delayMs"] = math.ceil(operation["delayMs"] - 1000 * max(0.0, float(self.age)))
        headers = {**operation.pop("headers", {}), **json.loads(self.trace_context or "{}")}
        return {**operation, "data": json.loads(self.payload), **({"headers": headers} if headers else {})}


def _operation(headers: str | None) -> Json:
    (operation,) = json.loads(headers or "")
    return {**operation}


def _numbered(prefix: str, values: Iterable[object]) -> Values:
    return {f"{prefix}{index}": value for index, value in enumerate(values)}


def _explain(error: Exception) -> CombError:
    text = str(error).partition("\n")[0]
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""
    # SQLSTATE class 42 covers missing tables, columns and privileges.
    if state.startswith("42") or text.startswith("no such "):
        return ConfigurationError(
            f"cannot use the outbox: {text}; call outbox.create_table and commit, and give the relay access to it"
        )
    return DatabaseFailure(f"the outbox's database failed: {type(error).__name__}: {text}")


class Table:
    """Runs one statement at a time on a thread, and reconnects after an error."""

    def __init__(self, opener: Opener, name: str) -> None:
        self._opener, self.name = opener, name
        self._threads, self._resources = Threads(), contextlib.ExitStack()
        self._driver: Driver | None = None
        self._job: Job | None = None

    async def identity(self) -> str:
        """The random name that the first relay gave to this outbox."""
        while not (found := await self._execute(Statements.identity, {})):
            await self._execute(Statements.set_identity, {"name": str(uuid.uuid4())})
        return str(found[0][0])

    async def ready(self, limit: int, paused: Collection[str]) -> list[Row]:
        found = await self._execute(lambda sql: sql.ready(limit, len(paused)), _numbered("queue", paused))
        return [Row(*row) for row in found]

    async def due(self, paused: Collection[str], marks: Collection[str]) -> list[Row]:
        values = {**_numbered("queue", paused), **_numbered("mark", marks)}
        return [Row(*row) for row in await self._execute(lambda sql: sql.due(len(paused), len(marks)), values)]

    async def release(self, marks: Collection[str]) -> None:
        """Makes the rows with these errors ready again."""
        await self._execute(lambda sql: sql.release(len(marks)), _numbered("mark", marks))

    async def mark_cancelled(self, rows: list[Row]) -> list[Row]:
        """Looks beyond the batch, because an overdue message would be delivered before its cancellation arrives."""
        if not (keys := {row.partition for row in rows if row.is_timer and row.payload}):
            return rows
        found = await self._execute(lambda sql: sql.cancellations(len(keys)), _numbered("key", keys))
        latest = {(queue, name, _operation(text).get("partition")): last for last, queue, name, text in sorted(found)}

        def is_cancelled(row: Row) -> bool:
            partitions = (None, _operation(row.headers).get("partition"))
            return any(latest.get((row.queue, row.transaction_id, each), row.id) > row.id for each in partitions)

        return [row._replace(cancelled=is_cancelled(row)) if row.is_timer and row.payload else row for row in rows]

    async def reject(self, rows: Sequence[Row], error: str, seconds: int) -> None:
        values = {**_numbered("token", (row.token for row in rows)), "error": error.replace("\0", "")[:1000]}
        await self._execute(lambda sql: sql.reject([row.id for row in rows], seconds), values)

    async def delete(self, keys: Sequence[tuple[int, str]]) -> None:
        if keys:
            ids, tokens = zip(*keys, strict=True)
            await self._execute(lambda sql: sql.delete(list(ids)), _numbered("token", tokens))

    async def close(self) -> None:
        """Does not wait for a statement that hangs."""
        try:
            if self._job and await self._job.ends_within(CLOSE_SECONDS):
                await self._threads.start(self._disconnect).ends_within(CLOSE_SECONDS)
        finally:
            self._threads.close()

    def _disconnect(self) -> None:
        self._driver = None
        with contextlib.suppress(Exception):
            self._resources.close()

    async def _execute(self, statement: Callable[[Statements], str], values: Values) -> Rows:
        def blocking() -> Rows:
            try:
                self._driver = self._driver or autocommitting(self._opener(self._resources))
                sql = statement(Statements(self._driver.dialect, self.name))
                locks = self._driver.dialect == "sqlite" and not sql.lstrip().startswith("SELECT")
                with locked(self._driver.connection, by_relay=True) if locks else contextlib.nullcontext():
                    return self._driver.execute(sql, values)
            except ConfigurationError:
                raise
            except Exception as error:
                self._disconnect()
                raise _explain(error) from error

        while self._job and not self._job.ended.is_set():  # a shard recovers in the background
            await self._job.ended.wait()
        self._job = job = self._threads.start(blocking)
        await job.ended.wait()
        return list(job.result())
