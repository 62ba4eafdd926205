"""One connection of the relay, with the thread that uses it."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .._threads import Job, Threads
from ._connect import Opener, autocommitting
from ._drivers import Driver, Rows, Values
from ._lock import locked

CLOSE_SECONDS = 2


def execute(driver: Driver, sql: str, values: Values) -> Rows:
    locks = driver.dialect == "sqlite" and not sql.lstrip().startswith("SELECT")
    with locked(driver.connection, by_relay=True) if locks else contextlib.nullcontext():
        return driver.execute(sql, values)


def sync_sqlite(driver: Driver) -> None:
    """Makes the visible commits of other connections durable.

    In WAL mode with `synchronous=NORMAL`, a commit does not sync the log. With a rollback journal, only `EXTRA` syncs
    the directory after the journal's deletion. SQLite locks neither of the two, so closing them releases no lock.
    """
    database = os.fsdecode(driver.execute("PRAGMA database_list", {})[0][2])
    wal = Path(f"{database}-wal")
    path, mode = (wal, os.O_RDWR) if wal.exists() else (wal.parent, os.O_RDONLY)
    # Like SQLite, this tolerates a system on which a directory cannot be synced.
    with contextlib.nullcontext() if path == wal else contextlib.suppress(OSError):
        file = os.open(path, mode)
        try:
            os.fsync(file)
        finally:
            os.close(file)


class Connection:
    """Runs one job at a time. A failure closes the connection, and the next job opens it again."""

    def __init__(self, opener: Opener) -> None:
        self._opener, self._threads, self._resources = opener, Threads(), contextlib.ExitStack()
        self._driver: Driver | None = None
        self._is_abandoned = False
        self.job: Job | None = None

    @property
    def is_open(self) -> bool:
        return self._driver is not None

    @property
    def is_busy(self) -> bool:
        return self.job is not None and not self.job.has_ended

    def start(self, work: Callable[[Driver], Any]) -> Job:
        def blocking() -> Any:
            try:
                self._driver = self._driver or autocommitting(self._opener(self._resources))
                return work(self._driver)
            except Exception:
                self._disconnect()
                raise
            finally:
                if self._is_abandoned:
                    self._disconnect()

        self.job = self._threads.start(blocking)
        return self.job

    def abandon(self) -> None:
        """A thread cannot be interrupted, so it closes the connection when its job ends."""
        self._is_abandoned = True
        self._threads.close()

    async def close(self) -> None:
        """Does not wait for a statement that hangs."""
        try:
            if self.job and await self.job.ends_within(CLOSE_SECONDS):
                await self._threads.start(self._disconnect).ends_within(CLOSE_SECONDS)
        finally:
            self.abandon()

    def _disconnect(self) -> None:
        self._driver = None
        with contextlib.suppress(Exception):
            self._resources.close()
