"""HTTP requests with tokens, TLS, failover and resends."""

import asyncio
import inspect
import json
import logging
import random
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from decimal import Decimal
from typing import Any
from urllib.parse import quote

import aiohttp
from yarl import URL

from ._errors import CombError, ConfigurationError, Rejected, Unavailable

log = logging.getLogger("comb_worker")

Token = str | Callable[[], str | Awaitable[str]]

# The daemon responds within 25 seconds, even if its storage stalls.
RESPONSE_SECONDS = 30
CONNECT_SECONDS = 3


def segment(name: str) -> str:
    """A name as one segment of a path."""
    if not isinstance(name, str) or name in ("", ".", ".."):
        raise ConfigurationError(f"{name!r} is not a usable name; pass a string other than '', '.' and '..'")
    return quote(name, safe="")


def _base_url(text: str) -> str:
    try:
        url = URL(text.strip())
        if url.scheme in ("http", "https") and url.host and not (url.user or url.password or url.query or url.fragment):
            return str(url).rstrip("/")
    except ValueError:
        pass
    raise ConfigurationError("invalid URL; use http://HOST:PORT or https://HOST:PORT, without credentials or a query")


def _parse(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        # Python refuses very long integers, and one such payload must not block its partition.
        return json.loads(body, parse_int=lambda digits: int(digits) if len(digits) < 640 else Decimal(digits))


def _rejection(status: int, body: bytes) -> Rejected:
    try:
        error = json.loads(body)
        message = ": ".join(filter(None, [error["error"], error.get("detail")]))
        if status == 401:
            message += "; pass a valid token to Client, or set COMB_TOKEN"
        return Rejected(status, error.get("code", "error"), message)
    except (ValueError, KeyError, TypeError):
        return Rejected(status, "error", f"unexpected response {body[:100]!r}; check that the URL leads to Comb")


def is_transient(status: int) -> bool:
    return status in (408, 429) or status >= 500


class Transport:
    def __init__(self, urls: Sequence[str], token: Token | None, tls: ssl.SSLContext | None) -> None:
        if not urls:
            raise ConfigurationError("the list of URLs is empty; pass at least one")
        self._urls = [_base_url(url) for url in urls]
        self._current = 0
        self._token = token
        self._tls = tls
        # Connections belong to the event loop that opened them.
        self._pools: dict[asyncio.AbstractEventLoop, tuple[aiohttp.ClientSession, AsyncGenerator[object, None]]] = {}
        self._next_warning = 0.0

    @property
    def has_token(self) -> bool:
        return self._token is not None

    async def close(self) -> None:
        if pool := self._pools.get(asyncio.get_running_loop()):
            await pool[1].aclose()

    async def _session(self) -> aiohttp.ClientSession:
        loop = asyncio.get_running_loop()
        if loop not in self._pools:
            for other in list(self._pools):
                if other.is_closed():
                    self._pools.pop(other, None)
            # No connection limit: long polls must not delay a lease renewal.
            session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, ssl=self._tls or True))
            closer = self._close_with_loop(loop, session)
            self._pools[loop] = (session, closer)
            await anext(closer)
        return self._pools[loop][0]

    async def _close_with_loop(
        self, loop: asyncio.AbstractEventLoop, session: aiohttp.ClientSession
    ) -> AsyncGenerator[object, None]:
        """`asyncio.run` closes suspended generators before it closes its loop."""
        try:
            yield None
        finally:
            self._pools.pop(loop, None)
            await session.close()

    async def request(self, method: str, path: str, body: object, *, retry_for: float, wait: float = 0) -> Any:
        """Sends a request, and resends it for `retry_for` seconds. Each URL is tried at least once."""
        data = None if body is None else json.dumps(body, allow_nan=False, separators=(",", ":")).encode()
        deadline, failures = time.monotonic() + retry_for, 0
        while True:
            index = self._current
            try:
                return await self._send(method, self._urls[index], path, data, wait)
            except (Rejected, Unavailable) as error:
                failures += 1
                if not self._may_resend(error) or (failures >= len(self._urls) and time.monotonic() >= deadline):
                    raise
                if time.monotonic() >= self._next_warning:
                    self._next_warning = time.monotonic() + 5
                    log.warning("%s; retrying", error)
            if self._current == index:
                self._current = (index + 1) % len(self._urls)
            rounds, untried = divmod(failures, len(self._urls))
            if not untried:
                await asyncio.sleep(0.03 * 2 ** min(rounds, 6) * random.uniform(0.5, 1))

    def _may_resend(self, error: CombError) -> bool:
        if not isinstance(error, Rejected):
            return True
        return is_transient(error.status) or (error.status == 401 and callable(self._token))

    async def _headers(self) -> dict[str, str]:
        headers = {"Content-Type": "application/json"}
        if self._token is not None:
            try:
                supplied = self._token() if callable(self._token) else self._token
                token = (await supplied if inspect.isawaitable(supplied) else supplied).lstrip("\ufeff").strip()
            except Exception as error:
                raise Unavailable(f"the token function raised {type(error).__name__}") from error
            if not (token.isascii() and token.isprintable()):
                raise ConfigurationError("the token contains invalid characters; use the output of `combctl token`")
            headers["Authorization"] = f"Bearer {token}"
        return headers

    async def _send(self, method: str, base: str, path: str, data: bytes | None, wait: float) -> Any:
        headers = await self._headers()
        session = await self._session()
        timeout = aiohttp.ClientTimeout(total=wait + RESPONSE_SECONDS, connect=CONNECT_SECONDS)
        url = URL(base + path, encoded=True)
        try:
            async with session.request(
                method, url, data=data, headers=headers, timeout=timeout, allow_redirects=False
            ) as response:
                status, body = response.status, await response.read()
        except (aiohttp.ClientError, OSError) as error:
            if isinstance(error, aiohttp.ClientConnectorCertificateError) and len(self._urls) == 1:
                raise ConfigurationError(
                    f"cannot verify the certificate of {base}: {error.certificate_error}; "
                    "check the host name, and pass ca_file or set COMB_CA_CERT"
                ) from None
            # Not chained: aiohttp's errors hold the request headers, including the token.
            raise Unavailable(f"no response from {base}: {str(error) or type(error).__name__}") from None
        if status >= 300:
            raise _rejection(status, body)
        try:
            return None if status == 204 else _parse(body)
        except ValueError:
            raise _rejection(status, body) from None
