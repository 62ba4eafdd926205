"""A gateway between workers and the daemon that forwards TCP connections, and can lose them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from yarl import URL


class Gateway:
    def __init__(self, target: URL) -> None:
        self._target = target
        self.url = ""
        self._open = set[asyncio.StreamWriter]()
        self._forgotten = set[asyncio.StreamWriter]()

    def forget(self) -> None:
        """Discards all further data of the open connections, without telling either end."""
        self._forgotten |= self._open

    def reset(self) -> None:
        for writer in self._open:
            writer.transport.abort()

    async def connect(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with contextlib.closing(to_client), contextlib.suppress(OSError):
            from_daemon, to_daemon = await asyncio.open_connection(self._target.host, self._target.port)
            with contextlib.closing(to_daemon):
                self._open |= (ends := {to_client, to_daemon})
                await asyncio.gather(self._copy(from_client, to_daemon), self._copy(from_daemon, to_client))
                self._open -= ends
                self._forgotten -= ends

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if writer not in self._forgotten:
                    writer.write(data)
                    await writer.drain()
        if writer not in self._forgotten:
            writer.close()


@contextlib.asynccontextmanager
async def gateway_to(target: str) -> AsyncIterator[Gateway]:
    gateway = Gateway(URL(target))
    async with await asyncio.start_server(gateway.connect, "127.0.0.1", 0) as server:
        gateway.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield gateway
        finally:
            gateway.reset()
