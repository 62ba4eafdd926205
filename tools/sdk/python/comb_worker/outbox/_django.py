"""Keeps the relay from failing Django's transactions on SQLite.

By default, Django begins a transaction without a lock. If it reads and then writes while the relay is deleting rows,
SQLite fails it at once with "database is locked". A transaction that takes the write lock at its start waits instead.
"""

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any

_FIND_OUTBOX = "SELECT 1 FROM sqlite_master WHERE sql LIKE '%partition_key%trace_context%retry_at%' LIMIT 1"


def _begin_immediately(execute: Callable[..., Any], sql: str, values: Any, many: bool, context: dict[str, Any]) -> Any:
    # With an explicit `transaction_mode`, the statement names the mode and stays as it is.
    if sql == "BEGIN":
        # A transaction that cannot get the lock begins without it, because it may only read.
        unavailable = importlib.import_module("django.db").OperationalError
        with contextlib.suppress(unavailable), context["connection"].wrap_database_errors:
            if context["connection"].connection.execute(_FIND_OUTBOX).fetchall():
                return execute("BEGIN IMMEDIATE", values, many, context)
    return execute(sql, values, many, context)


def _protect(connection: Any, **_: object) -> None:
    if connection.vendor == "sqlite" and _begin_immediately not in connection.execute_wrappers:
        # Django removes the application's temporary wrappers from the end of this list.
        connection.execute_wrappers.insert(0, _begin_immediately)


@functools.cache
def _protect_all() -> None:
    """Covers this thread's connections and all later ones."""
    importlib.import_module("django.db.backends.signals").connection_created.connect(_protect)
    if importlib.import_module("django.conf").settings.configured:
        for connection in importlib.import_module("django.db").connections.all(initialized_only=True):
            _protect(connection)


def protect(connection: Any) -> None:
    """Also covers a connection that another thread opened before this package was imported."""
    _protect_all()
    _protect(connection)


# A transaction has begun by the time it calls `add`, and one that never calls it can fail too.
if "django" in sys.modules:
    _protect_all()
