"""The HTTP connections of an event loop."""

import asyncio
import ssl

from ._connections import default_tls
from ._http import Response, ResponseReader, endpoint
from ._idle import Idle


class Link(asyncio.Protocol):
    """One connection, with at most one request at a time."""

    transport: asyncio.Transport

    def __init__(self, links: set["Link"]) -> None:
        self._links = links
        self._request: tuple[ResponseReader, asyncio.Future[Response]] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.transport = transport
        self._links.add(self)

    def data_received(self, data: bytes) -> None:
        if not self._request or self._request[1].done():
            self.close()
            return
        reader, future = self._request
        try:
            if response := reader.feed(data):
                future.set_result(response)
        except OSError as error:
            self.fail(error)

    def connection_lost(self, error: Exception | None) -> None:
        self._links.discard(self)
        if error:
            self.fail(error if isinstance(error, OSError) else OSError(error))
        else:
            self.data_received(b"")

    def fail(self, error: OSError) -> None:
        """Closes the connection, and ends its request with this error."""
        if self._request and not self._request[1].done():
            self._request[1].set_exception(error)
        if self in self._links:
            self._links.remove(self)
            self.transport.abort()

    def close(self) -> None:
        self.fail(ConnectionResetError())

    def fileno(self) -> int:
        is_open = self in self._links and not self.transport.is_closing()
        stream = self.transport.get_extra_info("socket") if is_open else None
        return stream.fileno() if stream else -1

    async def exchange(self, method: str, request: bytes, timeout: float) -> Response:
        if self not in self._links:
            raise ConnectionResetError("the server closed the connection")
        loop = asyncio.get_running_loop()
        self._request = ResponseReader(method), loop.create_future()
        timer = loop.call_later(timeout, self.fail, TimeoutError())
        try:
            self.transport.write(request)
            return await self._request[1]
        finally:
            self._request = None
            timer.cancel()


class Pool:
    """It has no limit, because long polls must not delay other requests."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._links: set[Link] = set()
        self.idle = Idle[Link]()

    async def connect(self, base: str, timeout: float) -> Link:
        (host, port), tls = endpoint(base), (self._tls or default_tls()) if base.startswith("https:") else None
        async with asyncio.timeout(timeout):
            loop, link = asyncio.get_running_loop(), Link(self._links)
            await loop.create_connection(lambda: link, host, port, ssl=tls, happy_eyeballs_delay=0.25)
        return link

    def release(self, base: str, link: Link, response: Response | None) -> None:
        # The daemon rejects an oversized body without reading it.
        if response and response.keeps_alive and link in self._links and not link.transport.get_write_buffer_size():
            self.idle.put(base, link)
        else:
            link.close()

    async def close(self) -> None:
        for link in list(self._links):
            link.fail(ConnectionAbortedError("the client was closed"))
        await asyncio.sleep(0)  # lets the event loop close the sockets
