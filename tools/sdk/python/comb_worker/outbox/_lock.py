"""A file lock that keeps the relay's writes to SQLite out of the application's transactions.

SQLite fails a transaction at once if it reads and then writes, and another connection has written in between.
Transactions therefore share this lock, and the relay takes it exclusively for each write. The lock only avoids such
failures, so both sides go on without it if it is unavailable.
"""

import contextlib
import functools
import os
import sys
import time
from collections.abc import Iterator
from typing import Any

from .._transport import log

# Limits what a suspended relay or a long transaction costs the other side.
WAIT_SECONDS = 2


@functools.cache
def _warn_once(database: str) -> None:
    log.warning(
        "the transactions on %r leave the relay no gap, so some may fail with 'database is locked'; "
        'in Django, set "OPTIONS": {"transaction_mode": "IMMEDIATE"}',
        database,
    )


@contextlib.contextmanager
def locked(connection: Any, *, by_relay: bool) -> Iterator[None]:
    """Locks the database of an sqlite3 connection. Only a relay creates the file, so other databases have no lock."""
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        database = os.fsdecode(cursor.execute("PRAGMA database_list").fetchall()[0][2])
    with contextlib.ExitStack() as resources:
        if sys.platform != "win32" and database:
            import fcntl

            with contextlib.suppress(OSError):
                # Not the database itself, because closing that would release SQLite's own locks.
                file = os.open(f"{database}-outbox", os.O_RDONLY | (os.O_CREAT if by_relay else 0), 0o644)
                resources.callback(os.close, file)
                deadline = time.monotonic() + WAIT_SECONDS
                while time.monotonic() < deadline:
                    with contextlib.suppress(BlockingIOError):
                        fcntl.flock(file, (fcntl.LOCK_EX if by_relay else fcntl.LOCK_SH) | fcntl.LOCK_NB)
                        resources.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked child may keep it open
                        break
                    time.sleep(0.002)
                else:
                    if by_relay:
                        _warn_once(database)
        yield
