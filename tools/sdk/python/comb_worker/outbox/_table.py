"""The relay's reads and writes of the outbox table."""

import contextlib
import json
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

    @property
    def identity(self) -> tuple[str, str, str]:
        return self.queue, self.partition, self.transaction_id

    def item(self) -> Json:
        headers = {**json.loads(self.headers or "{}"), **json.loads(self.trace_context or "{}")}
        names = {"queue": self.queue, "partition": self.partition, "transactionId": self.transaction_id}
        return {**names, "payload": json.loads(self.payload), **({"headers": headers} if headers else {})}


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

    async def due(self, paused: Collection[str]) -> list[Row]:
        return [Row(*row) for row in await self._execute(lambda sql: sql.due(len(paused)), _numbered("queue", paused))]

    async def reject(self, row: Row, error: str, seconds: int) -> None:
        values = {"id": row.id, "token": row.token, "error": error.replace("\0", "")[:1000]}
        await self._execute(lambda sql: sql.reject(seconds), values)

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

        self._job = job = self._threads.start(blocking)
        await job.ended.wait()
        return list(job.result())
