"""Runs a statement on a connection of psycopg, sqlite3, SQLAlchemy or Django. None of them has to be installed."""

import contextlib
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, Literal

from .._errors import ConfigurationError
from ._django import protect

Dialect = Literal["postgresql", "sqlite"]
Rows = list[tuple[Any, ...]]
Values = Mapping[str, object]

# libpq's PQTRANS_IDLE.
_NO_TRANSACTION = 0


def is_a(value: object, module: str, *classes: str) -> bool:
    """`isinstance` without importing the module."""
    return isinstance(value, tuple(getattr(sys.modules.get(module), name, ()) for name in classes))


def is_django(value: object) -> bool:
    # `django.db.connection` is a proxy, which `isinstance` does not see through.
    return hasattr(value, "vendor") and hasattr(value, "in_atomic_block")


def check_dialect(name: str) -> Dialect:
    if name not in ("postgresql", "sqlite"):
        raise ConfigurationError(f"the outbox does not support the database {name!r}; use 'postgresql' or 'sqlite'")
    return "sqlite" if name == "sqlite" else "postgresql"


def _pyformat(sql: str) -> str:
    return re.sub(r":(\w+)", r"%(\1)s", sql.replace("%", "%%"))


def _fetch(cursor: Any, sql: str, values: Values) -> Rows:
    with contextlib.closing(cursor):
        cursor.execute(sql, values)
        return list(cursor.fetchall()) if cursor.description else []


def _autocommits(native: Any) -> bool:
    """Whether a driver's connection would commit the next statement on its own."""
    if hasattr(native, "in_transaction"):  # sqlite3, which has `autocommit` since Python 3.12
        mode = getattr(native, "autocommit", None)
        return not native.in_transaction and (mode if isinstance(mode, bool) else native.isolation_level is None)
    status = getattr(getattr(native, "info", None), "transaction_status", _NO_TRANSACTION)
    return getattr(native, "autocommit", False) is True and status == _NO_TRANSACTION


class Driver:
    """Wraps a connection. Statements name their parameters as `:name`."""

    dialect: Dialect = "postgresql"

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    def autocommits(self) -> bool:
        return _autocommits(self.connection)

    def execute(self, sql: str, values: Values) -> Rows:
        return _fetch(self.cursor(), _pyformat(sql), values)

    def cursor(self) -> Any:
        """A cursor that returns tuples, whatever the application has configured."""
        return self.connection.cursor()


class _Psycopg(Driver):
    def cursor(self) -> Any:
        return self.connection.cursor(row_factory=sys.modules["psycopg.rows"].tuple_row)


class _Psycopg2(Driver):
    def cursor(self) -> Any:
        return self.connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor)


class _Sqlite(Driver):
    dialect = "sqlite"

    def execute(self, sql: str, values: Values) -> Rows:
        cursor = self.cursor()
        cursor.row_factory = None
        return _fetch(cursor, sql, values)


class _Django(Driver):
    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.dialect = check_dialect(connection.vendor)
        protect(connection)

    def autocommits(self) -> bool:
        return bool(self.connection.get_autocommit())


class _SqlAlchemy(Driver):
    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.dialect = check_dialect(connection.dialect.name)

    def autocommits(self) -> bool:
        if not self.connection.in_transaction():
            self.connection.begin()  # as the next statement would; a listener may send BEGIN
        pooled = self.connection.connection
        return _autocommits(pooled.driver_connection if self.dialect == "sqlite" else pooled.dbapi_connection)

    def execute(self, sql: str, values: Values) -> Rows:
        result = self.connection.execute(sys.modules["sqlalchemy"].text(sql), values)
        return [tuple(row) for row in result] if result.returns_rows else []


def driver(connection: Any) -> Driver:
    if is_a(connection, "sqlalchemy.orm", "Session"):
        # Pending changes take their row locks first, so that messages are ordered like the changes.
        if connection.autoflush and not getattr(connection, "_flushing", False):
            connection.flush()
        return _SqlAlchemy(connection.connection())
    if is_a(connection, "sqlalchemy.engine", "Connection"):
        return _SqlAlchemy(connection)
    if is_a(connection, "psycopg", "Connection"):
        return _Psycopg(connection)
    if is_a(connection, "psycopg2.extensions", "connection"):
        return _Psycopg2(connection)
    if is_a(connection, "sqlite3", "Connection"):
        return _Sqlite(connection)
    if is_django(connection):
        return _Django(connection)
    raise ConfigurationError(
        f"the outbox cannot use a {type(connection).__module__}.{type(connection).__name__}; "
        "pass a connection of psycopg, sqlite3, SQLAlchemy or Django, or an SQLAlchemy session"
    )


def run(
    connection: Any, plan: Callable[[Driver], list[str]], values: Values, result: Callable[[Rows], object]
) -> object:
    """Runs the statements of `plan`, and converts the last one's rows. An asynchronous connection gives a coroutine."""

    def blocking(connection: Any) -> object:
        wrapped = driver(connection)
        return result([wrapped.execute(sql, values) for sql in plan(wrapped)][-1])

    async def with_psycopg() -> object:
        wrapped = _Psycopg(connection)
        async with wrapped.cursor() as cursor:
            for sql in plan(wrapped):
                await cursor.execute(_pyformat(sql), values)
            return result(await cursor.fetchall() if cursor.description else [])

    extension = "sqlalchemy.ext.asyncio"
    if is_a(connection, "sqlalchemy.orm", "scoped_session") or is_a(connection, extension, "async_scoped_session"):
        connection = connection()
    if is_a(connection, extension, "AsyncSession", "AsyncConnection"):
        return connection.run_sync(blocking)
    return with_psycopg() if is_a(connection, "psycopg", "AsyncConnection") else blocking(connection)
