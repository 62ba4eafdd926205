"""Writes HTTP/1.1 requests, and reads their responses with httptools. It does no I/O.

A general HTTP client needs about as much CPU time for a request as the rest of a push.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import SplitResult, urlsplit

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpResponseParser

from ._errors import ConfigurationError

MAX_HEAD_BYTES = 64 * 1024
_INVALID_PATH = re.compile(r"[^!-~]")


@dataclass(slots=True)
class Response:
    status: int
    headers: dict[str, list[str]]
    """By lowercase name."""
    body: bytes = b""
    keeps_alive: bool = False


@lru_cache(1024)
def address(base: str) -> SplitResult:
    return urlsplit(base)


def endpoint(base: str) -> tuple[str, int]:
    url = address(base)
    return url.hostname or "", url.port or (443 if url.scheme == "https" else 80)


def request_bytes(method: str, base: str, path: str, data: bytes | None, headers: Mapping[str, str]) -> bytes:
    if _INVALID_PATH.search(path):
        raise ConfigurationError(f"the path {path!r} contains invalid characters; URL-encode it")
    if not (method.isascii() and method.isalpha() and "".join(headers.values()).isprintable()):
        raise ConfigurationError(f"the method {method!r} or a header of the request contains invalid characters")
    url, method = address(base), method.upper()
    head = f"{method} {url.path}{path} HTTP/1.1\r\nHost: {url.netloc}\r\n"
    for name, value in headers.items():
        head += f"{name}: {value}\r\n"
    if data or method in ("POST", "PUT", "PATCH"):
        head += f"Content-Length: {len(data or b'')}\r\n"
    return f"{head}User-Agent: comb-worker\r\nAccept-Encoding: identity\r\n\r\n".encode() + (data or b"")


class ResponseReader:
    """Reads one response. httptools calls the methods `on_*`.

    httptools does not limit the size of headers, and knows neither the request's method nor the end of the connection.
    """

    def __init__(self, method: str) -> None:
        self._parser = HttpResponseParser(self)
        self._is_head = method.upper() == "HEAD"
        self._head_bytes = 0
        self._current, self._body = Response(0, {}), list[bytes]()
        self._final: Response | None = None

    def feed(self, data: bytes) -> Response | None:
        """Takes the next bytes, or none at the end of the connection. Raises OSError if no response can follow."""
        try:
            self._parser.feed_data(data)
        except HttpParserCallbackError as error:  # a signal handler has raised, for example KeyboardInterrupt
            raise error.__context__ or error from None
        except (HttpParserError, HttpParserUpgrade):
            if not self._final:
                raise OSError("the response is not valid HTTP; check the scheme and the port of the URL") from None
        if not (data or self._current.headers.keys() & {"content-length", "transfer-encoding"}):
            self.on_message_complete()  # this body ends with the connection
        if self._final:
            del self._parser  # it refers to this object, so the body would stay until a garbage collection
        elif not data:
            raise ConnectionResetError("the server closed the connection")
        elif self._current.status < 200:
            self._head_bytes += len(data)
            if self._head_bytes > MAX_HEAD_BYTES:
                raise OSError(f"the headers of the response exceed {MAX_HEAD_BYTES} bytes")
        return self._final

    def on_message_begin(self) -> None:
        if self._current.status:  # the previous response was informational, or this one is surplus
            self._current.keeps_alive = False
            self._current = Response(0, {})

    def on_header(self, name: bytes, value: bytes) -> None:
        self._current.headers.setdefault(name.decode().lower(), []).append(value.decode(errors="replace").strip())

    def on_headers_complete(self) -> None:
        self._current.status = self._parser.get_status_code()
        self._current.keeps_alive = self._parser.should_keep_alive() and not self._is_head
        if self._is_head:
            self.on_message_complete()

    def on_body(self, body: bytes) -> None:
        self._body.append(body)

    def on_message_complete(self) -> None:
        if self._current.status >= 200 and not self._final:
            self._current.body, self._final = b"".join(self._body), self._current
