"""Opens the relay's own connection to the database."""

import contextlib
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from .._errors import ConfigurationError
from ._django import protect
from ._drivers import Driver, check_dialect, driver, is_a, is_django
from ._urls import for_libpq

Opener = Callable[[contextlib.ExitStack], Any]

# Without these, libpq takes many minutes to notice a server that has disappeared.
_TIMEOUTS = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000}


def _postgres(address: str) -> Callable[[], object]:
    try:
        import psycopg
    except ImportError as error:
        raise ConfigurationError("a relay for PostgreSQL needs psycopg; run `pip install 'psycopg[binary]'`") from error
    try:
        options: dict[str, Any] = {**_TIMEOUTS, **psycopg.conninfo.conninfo_to_dict(address), "client_encoding": "utf8"}
    except psycopg.Error as error:
        if unknown := re.search(r'invalid URI query parameter: "(\w+)"', str(error)):
            raise ConfigurationError(
                f"the relay connects with libpq, which has no parameter {unknown[1]!r}; pass a URL without it"
            ) from None
        # Not chained: libpq's message can contain the password.
        raise ConfigurationError("invalid database URL; use postgresql://USER:PASSWORD@HOST:PORT/NAME") from None
    options.setdefault("fallback_application_name", "comb-outbox")
    return partial(psycopg.connect, **options)


def _sqlite(path: Path) -> object:
    import sqlite3

    if not path.is_file():
        raise ConfigurationError(f"there is no SQLite database at {path}; create it, and call outbox.create_table")
    return sqlite3.connect(path)


def _from_address(address: str) -> Callable[[], object]:
    if re.match(r"postgres(ql)?(\+\w+)?://", address):
        return _postgres(for_libpq(address))
    if re.match(r"\s*\w+\s*=", address):
        return _postgres(address)
    if found := re.match(r"sqlite(?:\+\w+)?:///([^?]*)(.*)", address):
        # SQLAlchemy escapes the path only since version 2.1.
        address = found[1] if os.path.exists(found[1]) else unquote(found[1])
        if address.startswith("file:") and "uri=" in found[2]:
            address = urlsplit(address).path
    if "://" in address or address in ("", ":memory:"):
        raise ConfigurationError("the relay cannot open this database; pass a postgresql:// URL or an SQLite file")
    return partial(_sqlite, Path(address).absolute())


def _from_function(function: Callable[[], Any], resources: contextlib.ExitStack) -> Any:
    connection = function()
    if not (
        is_a(connection, "psycopg", "Connection")
        or is_a(connection, "psycopg2.extensions", "connection")
        or is_a(connection, "sqlite3", "Connection")
    ):
        raise ConfigurationError("the relay's function must return a new, blocking connection of psycopg or sqlite3")
    return resources.enter_context(contextlib.closing(connection))


def _from_engine(engine: Any, resources: contextlib.ExitStack) -> Any:
    check_dialect(engine.dialect.name)
    # A separate pool, so that the application never gets a connection with the relay's settings.
    pool = engine.pool.recreate()
    resources.callback(pool.dispose)
    pooled = pool.connect()
    resources.callback(pooled.invalidate)
    return pooled.driver_connection


def _from_django(connection: Any, resources: contextlib.ExitStack) -> Any:
    check_dialect(connection.vendor)
    own = resources.enter_context(contextlib.closing(connection.copy()))
    own.ensure_connection()
    return own.connection


def opener(database: Any) -> Opener:
    """Checks the relay's `database` argument without connecting."""
    if is_a(database, "sqlalchemy.ext.asyncio", "AsyncEngine"):
        database = database.url
    if is_a(database, "sqlalchemy.engine", "URL"):
        named = database.set(drivername=f"{database.get_backend_name()}+default")
        database = named.render_as_string(hide_password=False)
    if isinstance(database, str):
        return partial(_from_function, _from_address(database))
    if isinstance(database, os.PathLike):
        return partial(_from_function, partial(_sqlite, Path(database).absolute()))
    if is_a(database, "sqlalchemy.engine", "Engine"):
        return partial(_from_engine, database)
    if is_django(database):
        protect(database)
        return partial(_from_django, database)
    if callable(database) and not hasattr(database, "commit"):
        return partial(_from_function, database)
    raise ConfigurationError(
        f"the relay opens its own connections, and cannot use a {type(database).__name__}; "
        "pass a URL, an SQLite file, an SQLAlchemy engine, django.db.connection or a function that connects"
    )


def autocommitting(connection: Any) -> Driver:
    """Each statement sees the latest commits, and a suspended relay keeps no transaction open."""
    wrapped = driver(connection)
    connection.commit()
    if hasattr(connection, "autocommit"):
        connection.autocommit = True
    if hasattr(connection, "prepare_threshold"):
        # A plan that was cached for an empty table is slow for a backlog.
        connection.prepare_threshold = None
    if wrapped.dialect == "sqlite":
        connection.isolation_level = None
        connection.execute("PRAGMA synchronous = EXTRA")
    return wrapped
