"""The relay's reads and writes of the outbox table."""

import asyncio
import json
import math
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from .._errors import CombError, ConfigurationError
from .._messages import Json
from .._threads import Job
from .._transport import log
from ._connect import Opener
from ._connection import Connection, execute, sync_sqlite
from ._drivers import Driver, Rows, Values
from ._sql import Statements
from ._timers import KEY_PREFIX

CONNECT_SECONDS = 15
MAX_CONNECT_SECONDS = 30
STATEMENT_SECONDS = 60
POLICY_CHECK_SECONDS = 10
# Each keeps a thread until its driver gives up.
MAX_ABANDONED = 16
INSUFFICIENT_PRIVILEGE = "42501"


class DatabaseFailure(CombError):
    """A statement failed for a reason that may pass."""


class RowsGone(Exception):
    """Another relay or an operator has deleted rows of the batch."""


class UnusableTable(ConfigurationError):
    """The tables are missing, or the relay's statements are denied or have no effect."""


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


def _state(error: Exception) -> str:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


def _explain(error: Exception) -> CombError:
    text = str(error).partition("\n")[0]
    # SQLSTATE class 42 covers missing tables, columns and privileges.
    if _state(error).startswith("42") or text.startswith("no such "):
        return UnusableTable(
            f"cannot use the outbox: {text}; call outbox.create_table and commit, and give the relay access to it"
        )
    return DatabaseFailure(f"the outbox's database failed: {type(error).__name__}: {text}")


def _result(job: Job) -> Any:
    if job.error and not isinstance(job.error, ConfigurationError):
        raise _explain(job.error) from job.error
    return job.result()


def _no_effect(statement: str, table: str) -> UnusableTable:
    return UnusableTable(
        f"the relay's {statement} has no effect on {table}; give its role a row-level security policy for {statement}, "
        "or remove the trigger or rule that prevents it"
    )


class Table:
    """Runs one statement at a time, and reconnects after an error or a timeout."""

    def __init__(self, opener: Opener, name: str) -> None:
        self._opener, self.name = opener, name
        self._connection, self._turn = Connection(opener), asyncio.Lock()
        self._abandoned: list[Connection] = []
        self._connect_seconds: float = CONNECT_SECONDS
        self._durable: set[tuple[int, str]] = set()
        """The rows of the latest flush."""
        self._hides_rows, self._hazards, self._check_at = False, set[str](), -math.inf

    async def identity(self) -> str:
        """The random name that the first relay gave to this outbox."""
        if not (found := await self._execute(Statements.identity, {})):
            await self._execute(Statements.set_identity, {"name": str(uuid.uuid4())})
            if not (found := await self._execute(Statements.identity, {})):
                raise _no_effect("INSERT and SELECT", f"{self.name}_identity")
        await self._check_policies()
        return str(found[0][0])

    async def _check_policies(self) -> None:
        """Warns when row-level security begins to apply or durability ends. A migration can do that at any time."""
        if time.monotonic() < self._check_at:
            return
        hid_rows, self._hides_rows = self._hides_rows, bool((await self._execute(Statements.hides_rows, {}))[0][0])
        self._check_at = time.monotonic() + POLICY_CHECK_SECONDS
        if self._hides_rows and not hid_rows:
            log.warning(
                "row-level security applies to %s, so the relay neither publishes nor reports the rows that it hides; "
                "the relay's role needs a policy for all rows and commands",
                self.name,
            )
        known, self._hazards = self._hazards, {row[0] for row in await self._execute(Statements.hazards, {})}
        for hazard in self._hazards - known:
            log.warning(
                "%s %s, so a crash can lose committed messages, or undo the transactions of published ones; "
                "use a logged table and fsync=on",
                self.name,
                hazard,
            )

    async def ready(self, limit: int, paused: Collection[str]) -> list[Row]:
        """Returns only rows that a crash of the database cannot roll back."""
        await self._check_policies()
        while True:
            found = await self._execute(lambda sql: sql.ready(limit, len(paused)), _numbered("queue", paused))
            rows = [Row(*row) for row in found]
            if self._durable.issuperset((row.id, row.token) for row in rows) or await self._flush(rows):
                return rows

    async def _flush(self, rows: list[Row]) -> bool:
        """Makes every commit durable that is visible now. Returns false if one of the rows is gone."""
        ids, tokens = [row.id for row in rows], _numbered("token", (row.token for row in rows))

        def work(driver: Driver) -> bool:
            if driver.dialect == "sqlite":
                sync_sqlite(driver)
                return True
            sql = Statements(driver.dialect, self.name)
            try:
                if driver.execute(sql.flush_by_lock(ids), tokens)[0][0] == len(ids):
                    return True
            except Exception as error:
                if _state(error) != INSUFFICIENT_PRIVILEGE:
                    raise
            return bool(driver.execute(sql.flush_by_message(ids), tokens)[0][0] == len(ids))

        is_complete = bool(await self._run(work))
        self._durable = {(row.id, row.token) for row in rows if is_complete}
        return is_complete

    async def queues(self) -> list[str]:
        return [name for (name,) in await self._execute(Statements.queues, {})]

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
        # A message must not be dropped for a cancellation that a crash rolls back.
        if found and not await self._flush(rows):
            raise RowsGone
        latest = {(queue, name, _operation(text).get("partition")): last for last, queue, name, text in sorted(found)}

        def is_cancelled(row: Row) -> bool:
            partitions = (None, _operation(row.headers).get("partition"))
            return any(latest.get((row.queue, row.transaction_id, each), row.id) > row.id for each in partitions)

        return [row._replace(cancelled=is_cancelled(row)) if row.is_timer and row.payload else row for row in rows]

    async def reject(self, rows: Sequence[Row], error: str, seconds: int) -> None:
        before, tokens = {row.id: row.rejections for row in rows}, _numbered("token", (row.token for row in rows))
        values = {**tokens, "error": error.replace("\0", "")[:1000]}
        await self._execute(lambda sql: sql.reject(list(before), seconds), values)
        after = await self._execute(lambda sql: sql.remaining(list(before)), tokens)
        if any(rejections == before[number] for number, rejections in after):
            raise _no_effect("UPDATE", self.name)

    async def delete(self, keys: Sequence[tuple[int, str]]) -> None:
        """Raises if a row remains, because it would be published again after the next receipt."""
        if keys:
            ids, tokens = zip(*keys, strict=True)
            await self._execute(lambda sql: sql.delete(list(ids)), _numbered("token", tokens))
            if await self._execute(lambda sql: sql.remaining(list(ids)), _numbered("token", tokens)):
                raise _no_effect("DELETE", self.name)

    async def close(self) -> None:
        await self._connection.close()

    async def _execute(self, statement: Callable[[Statements], str], values: Values) -> Rows:
        def work(driver: Driver) -> Rows:
            return execute(driver, statement(Statements(driver.dialect, self.name)), values)

        return list(await self._run(work))

    async def _run(self, work: Callable[[Driver], Any]) -> Any:
        async with self._turn:  # a shard recovers in the background
            if self._connection.is_busy:  # its caller was cancelled
                await self._wait(STATEMENT_SECONDS)
            if not self._connection.is_open:
                await self._connect()
            job = self._connection.start(work)
            await self._wait(STATEMENT_SECONDS)
            return _result(job)

    async def _connect(self) -> None:
        self._abandoned = [each for each in self._abandoned if each.is_busy]
        if len(self._abandoned) >= MAX_ABANDONED:
            raise DatabaseFailure(f"the outbox's database has left {MAX_ABANDONED} connections without a response")
        # The limit grows, so that it cannot lock the relay out of a server that is only slow.
        seconds, self._connect_seconds = self._connect_seconds, min(2 * self._connect_seconds, MAX_CONNECT_SECONDS)
        job = self._connection.start(lambda _: None)
        await self._wait(seconds)
        self._connect_seconds = CONNECT_SECONDS
        _result(job)

    async def _wait(self, seconds: float) -> None:
        """An abandoned statement may still run. That is as safe as a statement of another relay."""
        if (job := self._connection.job) and not await job.ends_within(seconds):
            self._connection.abandon()
            self._abandoned.append(self._connection)
            self._connection = Connection(self._opener)
            raise DatabaseFailure(f"the outbox's database has not responded within {seconds:g} s")
