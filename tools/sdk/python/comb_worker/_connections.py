"""Blocking HTTP connections that threads share and forked processes do not."""

import contextlib
import os
import select
import socket
import ssl
import time
import weakref
from collections import deque
from collections.abc import Iterator
from functools import cache

from ._http import Response, ResponseReader, endpoint

MAX_IDLE = 32
IDLE_SECONDS = 15
BLOCK_BYTES = 64 * 1024

Idle = dict[tuple[int, str], deque[tuple[float, socket.socket]]]


def _close_all(idle: Idle) -> None:
    for connections in list(idle.values()):
        with contextlib.suppress(IndexError):
            while True:
                connections.pop()[1].close()


@cache
def default_tls() -> ssl.SSLContext:
    return ssl.create_default_context()


def was_closed(descriptor: int) -> bool:
    """An idle connection is readable only if it has ended."""
    if not hasattr(select, "poll"):
        return bool(select.select([descriptor], [], [], 0)[0])
    (poll := select.poll()).register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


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
    """A pool without locks, because a fork could inherit one in the locked state."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle: Idle = {}
        weakref.finalize(self, _close_all, self._idle)

    def close(self) -> None:
        _close_all(self._idle)

    @contextlib.contextmanager
    def to(self, base: str, connect_seconds: float) -> Iterator[socket.socket]:
        """Lends an open connection. It is reused only if the block ends normally."""
        idle = self._idle.setdefault((os.getpid(), base), deque())
        connection = self._reuse(idle) or self._create(base, connect_seconds)
        try:
            yield connection
        except BaseException:
            connection.close()
            raise
        if connection.fileno() >= 0 and len(idle) < MAX_IDLE:
            idle.append((time.monotonic(), connection))
        else:
            connection.close()

    def _reuse(self, idle: deque[tuple[float, socket.socket]]) -> socket.socket | None:
        while True:
            try:
                since, connection = idle.pop()
            except IndexError:
                return None
            if time.monotonic() - since < IDLE_SECONDS and not was_closed(connection.fileno()):
                return connection
            connection.close()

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
