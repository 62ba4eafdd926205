"""Writes HTTP/1.1 requests and parses their responses, without I/O.

A general HTTP client needs about as much CPU time for a request as the rest of a push.
"""

import re
from collections.abc import Generator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import SplitResult, urlsplit

from ._errors import ConfigurationError

MAX_HEAD_BYTES = 64 * 1024
_INVALID_PATH = re.compile(r"[^!-~]")
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: |$)")
_CHUNK_LINE = re.compile(r"([0-9a-fA-F]{1,15})[ \t]*(?:;|$)")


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


def _malformed() -> OSError:
    return OSError("the response is not valid HTTP; check the scheme and the port of the URL")


def _more(buffer: bytearray) -> Generator[None, bytes, None]:
    if not (data := (yield)):
        raise ConnectionResetError("the server closed the connection")
    buffer += data


def _until(buffer: bytearray, separator: bytes) -> Generator[None, bytes, str]:
    while (end := buffer.find(separator)) < 0:
        if len(buffer) > MAX_HEAD_BYTES:
            raise _malformed()
        yield from _more(buffer)
    text = buffer[:end].decode(errors="replace")
    del buffer[: end + len(separator)]
    return text


def _exactly(buffer: bytearray, length: int) -> Generator[None, bytes, bytes]:
    while len(buffer) < length:
        yield from _more(buffer)
    data = bytes(buffer[:length])
    del buffer[:length]
    return data


def _chunks(buffer: bytearray) -> Generator[None, bytes, bytes]:
    chunks = []
    while True:
        if not (line := _CHUNK_LINE.match((yield from _until(buffer, b"\r\n")))):
            raise _malformed()
        if not (length := int(line[1], 16)):
            break
        chunks.append((yield from _exactly(buffer, length)))
        if (yield from _until(buffer, b"\r\n")):
            raise _malformed()
    while (yield from _until(buffer, b"\r\n")):  # trailers
        pass
    return b"".join(chunks)


def _parse(method: str) -> Generator[None, bytes, Response]:
    buffer, status = bytearray(), 100
    while status < 200:
        first, *lines = (yield from _until(buffer, b"\r\n\r\n")).split("\r\n")
        if not (start := _STATUS_LINE.match(first)):
            raise _malformed()
        is_old, status = start[1] == "0", int(start[2])
    headers: dict[str, list[str]] = {}
    response = Response(status, headers)
    for line in lines:
        name, _, value = line.partition(":")
        headers.setdefault(name.lower(), []).append(value.strip())
    if status in (204, 304) or method.upper() == "HEAD":
        pass
    elif codings := headers.get("transfer-encoding"):
        if ",".join(codings).lower() != "chunked":
            raise _malformed()
        response.body = yield from _chunks(buffer)
    elif lengths := headers.get("content-length"):
        if len(set(lengths)) > 1 or not (lengths[0].isdecimal() and len(lengths[0]) < 16):
            raise _malformed()
        response.body = yield from _exactly(buffer, int(lengths[0]))
    else:
        while data := (yield):
            buffer += data
        response.body = bytes(buffer)
        return response
    closes = is_old or "close" in ",".join(headers.get("connection", ())).lower()
    response.keeps_alive = not (closes or buffer)
    return response


class ResponseReader:
    def __init__(self, method: str) -> None:
        self._parser = _parse(method)
        next(self._parser)

    def feed(self, data: bytes) -> Response | None:
        """Takes the next bytes, or none at the end of the connection. Raises OSError if no response can follow."""
        try:
            return self._parser.send(data)
        except StopIteration as end:
            response: Response = end.value
            return response
