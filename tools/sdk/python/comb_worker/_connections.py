"""Blocking HTTP connections that threads share and forked processes do not."""

import contextlib
import socket
import ssl
import weakref
from collections.abc import Iterator
from functools import cache

from ._http import Response, ResponseReader, endpoint
from ._idle import Idle

MAX_IDLE = 32
BLOCK_BYTES = 64 * 1024


@cache
def default_tls() -> ssl.SSLContext:
    return ssl.create_default_context()


def interrupt(connection: socket.socket) -> None:
    """Fails the request that another thread is making on this connection."""
    with contextlib.suppress(OSError):
        # SSLSocket.shutdown would discard the TLS state that the other thread is using.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def exchange(connection: socket.socket, method: str, request: bytes, timeout: float) -> Response:
    """Closes the connection unless it can be used again."""
    if connection.gettimeout() != timeout:
        connection.settimeout(timeout)
    reader, is_sent = ResponseReader(method), True
    try:
        connection.sendall(request)
    except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
        is_sent = False  # the daemon rejects an oversized body without reading it, and its response says why
    while not (response := reader.feed(connection.recv(BLOCK_BYTES))):
        pass
    if not (is_sent and response.keeps_alive):
        connection.close()
    return response


class Connections:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle = Idle[socket.socket](MAX_IDLE)
        weakref.finalize(self, self._idle.close)

    def close(self) -> None:
        self._idle.close()

    @contextlib.contextmanager
    def to(self, base: str, connect_seconds: float) -> Iterator[socket.socket]:
        """Lends an open connection. It is reused only if the block ends normally."""
        connection = self._idle.take(base) or self._create(base, connect_seconds)
        try:
            yield connection
        except BaseException:
            connection.close()
            raise
        if connection.fileno() >= 0:
            self._idle.put(base, connection)

    def _create(self, base: str, timeout: float) -> socket.socket:
        connection = socket.create_connection(address := endpoint(base), timeout)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if base.startswith("https:"):
                return (self._tls or default_tls()).wrap_socket(connection, server_hostname=address[0])
            return connection
        except BaseException:
            connection.close()
            raise
