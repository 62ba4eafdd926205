"""Blocking HTTP connections that threads share and forked processes do not."""

import contextlib
import os
import selectors
import socket
import ssl
import time
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection, HTTPMessage, HTTPSConnection
from urllib.parse import urlsplit

MAX_IDLE = 32
IDLE_SECONDS = 15

Idle = dict[tuple[int, str], deque[tuple[float, HTTPConnection]]]


def _close_all(idle: Idle) -> None:
    for connections in list(idle.values()):
        with contextlib.suppress(IndexError):
            while True:
                connections.pop()[1].close()


def _was_closed(connection: HTTPConnection) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return bool(selector.select(0))


def interrupt(connection: HTTPConnection) -> None:
    """Fails the request that another thread is making on this connection."""
    if stream := connection.sock:
        with contextlib.suppress(OSError):
            # SSLSocket.shutdown would discard the TLS state that the other thread is using.
            socket.socket.shutdown(stream, socket.SHUT_RDWR)


def exchange(
    connection: HTTPConnection, method: str, target: str, data: bytes | None, headers: Mapping[str, str], timeout: float
) -> tuple[int, bytes, HTTPMessage]:
    connection.sock.settimeout(timeout)
    # The daemon rejects an oversized body without reading it, and its response says why.
    with contextlib.suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
        connection.request(method, target, data, headers)
    with connection.getresponse() as response:
        return response.status, response.read(), response.headers


class Connections:
    """A pool without locks, because a fork could inherit one in the locked state."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle: Idle = {}
        weakref.finalize(self, _close_all, self._idle)

    def close(self) -> None:
        _close_all(self._idle)

    @contextlib.contextmanager
    def to(self, base: str, connect_seconds: float) -> Iterator[HTTPConnection]:
        """Lends an open connection. It is reused only if the block ends normally."""
        idle = self._idle.setdefault((os.getpid(), base), deque())
        connection = self._reuse(idle) or self._create(base, connect_seconds)
        try:
            if not connection.sock:
                connection.connect()
            yield connection
        except BaseException:
            connection.close()
            raise
        if connection.sock and len(idle) < MAX_IDLE:
            idle.append((time.monotonic(), connection))
        else:
            connection.close()

    def _reuse(self, idle: deque[tuple[float, HTTPConnection]]) -> HTTPConnection | None:
        while True:
            try:
                since, connection = idle.pop()
            except IndexError:
                return None
            if time.monotonic() - since < IDLE_SECONDS and not _was_closed(connection):
                return connection
            connection.close()

    def _create(self, base: str, timeout: float) -> HTTPConnection:
        url = urlsplit(base)
        if url.scheme == "http":
            return HTTPConnection(url.netloc, timeout=timeout)
        self._tls = self._tls or ssl.create_default_context()
        return HTTPSConnection(url.netloc, timeout=timeout, context=self._tls)
