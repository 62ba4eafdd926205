"""The library's HTTP client, with the responses that a proxy may send instead of the daemon's."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest
from comb_worker import BlockingClient, Client, ConfigurationError, Unavailable
from comb_worker._http import Response, ResponseReader

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: Chunked\r\n\r\n"
# Each response, and whether its connection can be used again.
VALID = [
    (OK + b"content-length: 3\r\n\r\n[1]", True),
    (b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n" + OK + b"Content-Length:3\r\n\r\n[1]", True),
    (CHUNKED + b"1\r\n[\r\n2\r\n1]\r\n0\r\n\r\n", True),
    (OK + b"Connection: Close\r\nContent-Length: 3\r\n\r\n[1]", False),
    (OK + b"\r\n[1]", False),
]


def read(*parts: bytes, method: str = "GET") -> Response:
    reader = ResponseReader(method)
    return next(filter(None, map(reader.feed, [*filter(None, parts), b""])))


def test_a_truncated_response_is_an_error() -> None:
    for data in [whole[:cut] for whole, _ in VALID[:-1] for cut in range(len(whole))]:
        with pytest.raises(ConnectionResetError):
            read(data)


def test_only_the_headers_have_a_size_limit() -> None:
    parts = [b"x" * 1000] * 70
    assert len(read(OK + b"\r\n", *parts).body) == 70_000
    with pytest.raises(OSError, match="headers of the response exceed"):
        read(OK + b"Name: ", *parts)


def test_an_upgrade_is_an_error() -> None:
    with pytest.raises(OSError, match="not valid HTTP"):
        read(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n")


@pytest.mark.parametrize(("method", "status"), [("HEAD", 200), ("GET", 204), ("GET", 304)])
def test_a_response_without_a_body_ends_with_its_headers(method: str, status: int) -> None:
    response = read(b"HTTP/1.1 %d X\r\nContent-Length: 3\r\n\r\n" % status, method=method)
    assert (response.status, response.body) == (status, b"")


@pytest.mark.parametrize("surplus", [b"?", b"HT", b"HTTP/1.1 400 Bad\r\nContent-Length: 1\r\n\r\nx"])
def test_a_connection_with_surplus_bytes_is_not_used_again(surplus: bytes) -> None:
    assert read(VALID[0][0] + surplus) == Response(200, {"content-length": ["3"]}, b"[1]", keeps_alive=False)


def test_an_interrupt_during_parsing_reaches_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ResponseReader, "on_body", lambda *_: sys.exit())
    with pytest.raises(SystemExit):
        read(VALID[0][0])


@contextlib.asynccontextmanager
async def server(response: bytes, closes: bool) -> AsyncIterator[tuple[str, list[asyncio.StreamWriter]]]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(response)
                if closes:
                    return

    connections: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}", connections


async def call(client: Client | BlockingClient, name: str, *arguments: str) -> Any:
    method = getattr(client, name)
    return await (method(*arguments) if isinstance(client, Client) else asyncio.to_thread(method, *arguments))


@pytest.mark.parametrize("kind", [Client, BlockingClient])
@pytest.mark.parametrize(("data", "keeps_alive"), VALID)
async def test_a_connection_is_reused_until_the_server_closes_it(kind: Any, data: bytes, keeps_alive: bool) -> None:
    async with server(data, closes=not keeps_alive) as (url, connections):
        client = kind(url, retry_for=0)
        assert [await call(client, "request", "GET", "/x") for _ in range(2)] == [[1], [1]]
        assert len(connections) == (1 if keeps_alive else 3)  # the first request is for the version
        connections[-1].close()
        await connections[-1].wait_closed()
        assert await call(client, "request", "GET", "/x") == [1]
        await call(client, "close")


@pytest.mark.parametrize("kind", [Client, BlockingClient])
async def test_invalid_requests_and_responses_raise_the_errors_of_the_library(kind: Any) -> None:
    async with server(VALID[0][0], closes=False) as (url, _):
        client = kind(url, retry_for=0)
        for method, path in [("GET", "/a b"), ("GET", "/a\r\nb"), ("GET /a", "/b")]:
            with pytest.raises(ConfigurationError, match="invalid characters"):
                await call(client, "request", method, path)
        await call(client, "close")
    async with server(b"SSH-2.0\r\n\r\n", closes=False) as (url, _):
        with pytest.raises(Unavailable, match="not valid HTTP"):
            await call(kind(url, retry_for=0), "request", "GET", "/x")
