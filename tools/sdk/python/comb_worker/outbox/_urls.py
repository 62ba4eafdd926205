"""Translates the PostgreSQL URLs of SQLAlchemy and its drivers into those of libpq."""

import re
from urllib.parse import quote, unquote, unquote_plus, urlencode

_RENAMED = {"ssl": "sslmode", "timeout": "connect_timeout", "database": "dbname"}
_SSL_MODES = {"true": "require", "1": "require", "false": "disable", "0": "disable"}
# These configure only the application's driver.
_IGNORED = {
    "async_fallback",
    "autocommit",
    "command_timeout",
    "max_cacheable_statement_size",
    "max_cached_statement_lifetime",
    "plugin",
    "prepare_threshold",
    "prepared_statement_cache_size",
    "statement_cache_size",
    "tcp_keepalive",
}


def _translated(pairs: list[tuple[str, str]]) -> dict[str, str]:
    options = {_RENAMED.get(name, name): value for name, value in pairs if name not in _IGNORED}
    if mode := options.get("sslmode", "").lower():
        options["sslmode"] = _SSL_MODES.get(mode, mode.replace("_", "-"))
    if "unix_sock" in options:
        options["host"], _, options["port"] = options.pop("unix_sock").partition("/.s.PGSQL.")
    # SQLAlchemy lists several servers as host=a:5432&host=b:5433.
    if servers := [value for name, value in pairs if name == "host"]:
        parts = [each.split(":") if re.fullmatch(r"[^:]*:\d+", each) else [each, ""] for each in servers]
        options["host"] = ",".join(host for host, _ in parts)
        if any(port for _, port in parts):
            options["port"] = ",".join(port for _, port in parts)
    return options


def for_libpq(url: str) -> str:
    """A URL that names a driver follows SQLAlchemy's rules: `+` is a space, and a password needs fewer escapes."""
    scheme, _, rest = url.partition("://")
    names_driver, login = "+" in scheme, ""
    if found := re.match(r"[^:/@]*(:[^@]*)?@" if names_driver else r"[^/@]*@", rest):
        login, rest = found[0], rest[found.end() :]
    place, _, query = rest.partition("?")
    if names_driver and login:
        login = ":".join(quote(unquote(part), safe="") for part in login[:-1].split(":", 1)) + "@"
    pairs = []
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        # SQLAlchemy also renders URLs without a driver, and "-c+" means nothing to the server.
        decode = unquote_plus if names_driver or pair.startswith("options=-c+") else unquote
        pairs.append((decode(name), decode(value)))
    return f"postgresql://{login}{place.replace(' ', '%20')}?{urlencode(_translated(pairs), quote_via=quote)}"
