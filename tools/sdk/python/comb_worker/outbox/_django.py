"""Makes Django's default transactions on SQLite hold the lock that the relay's writes wait for."""

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any

from ._lock import locked


class _Guard:
    """The execute wrapper of one connection."""

    def __init__(self) -> None:
        self._lock = contextlib.ExitStack()

    def __call__(self, execute: Callable[..., Any], sql: str, values: Any, many: bool, context: dict[str, Any]) -> Any:
        result = execute(sql, values, many, context)
        if sql in ("BEGIN", "BEGIN DEFERRED"):
            self._lock.enter_context(locked(context["connection"].connection, by_relay=False))
        return result

    def end(self, method: Callable[[], None]) -> None:
        with self._lock:
            method()


def _protect(connection: Any, **_: object) -> None:
    if connection.vendor == "sqlite" and not any(isinstance(each, _Guard) for each in connection.execute_wrappers):
        # Django removes the application's temporary wrappers from the end of this list.
        connection.execute_wrappers.insert(0, guard := _Guard())
        # It has no hook for the end of a transaction.
        for name in ("commit", "rollback", "close"):
            setattr(connection, name, functools.partial(guard.end, getattr(connection, name)))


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
