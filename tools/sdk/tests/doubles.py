"""A provider without idempotency, and a proxy that observes and disturbs requests to the daemon."""

import asyncio
import contextlib
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer


@contextlib.asynccontextmanager
async def serve(handler: Callable[[web.BaseRequest], Awaitable[web.Response]]) -> AsyncIterator[str]:
    async with RawTestServer(handler) as server:
        yield f"http://127.0.0.1:{server.port}"


def disconnect(request: web.BaseRequest) -> web.Response:
    if request.transport:
        request.transport.abort()
    return web.Response(status=500)


class Behaviour(NamedTuple):
    """What the provider does with one call. Status 0 drops the connection."""

    status: int = 200
    text: str | None = None
    charge_after: float | None = 0
    respond_when: asyncio.Event | None = None


LOST_RESPONSE = Behaviour(0)
LOST_REQUEST = Behaviour(0, charge_after=None)
DECLINED = Behaviour(402, charge_after=None)


def busy(seconds: float) -> Behaviour:
    return Behaviour(429, str(seconds), None)


class Provider:
    """Charges on every call, whatever its key. The key only makes a charge searchable."""

    def __init__(self) -> None:
        self.url = ""
        self.script: dict[str, list[Behaviour]] = defaultdict(list)
        self.default: Callable[[], Behaviour] = Behaviour
        self.lookup_fails: Callable[[], bool] = lambda: False
        self.lookup_delay = 0.0
        self.lookups = 0
        self.calls: list[str] = []
        self.charged: list[str] = []
        self.keys: dict[str, str] = {}
        self.books: dict[str, list[str]] = {}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        key = request.url.parts[-1]
        if request.url.parts[1] == "find":
            found = self.books.get(key)
            await asyncio.sleep(self.lookup_delay)
            self.lookups += 1
            if self.lookup_fails():
                return web.Response(status=503)
            return web.Response(text=found[0]) if found else web.Response(status=404)
        order = request.url.parts[2]
        self.calls.append(order)
        self.keys[order] = key
        behaviour = self.script[order].pop(0) if self.script[order] else self.default()
        result = f"ch_{len(self.calls)}"

        def charge() -> None:
            self.charged.append(order)
            self.books.setdefault(key, []).append(result)

        if behaviour.charge_after == 0:
            charge()
        elif behaviour.charge_after:
            asyncio.get_running_loop().call_later(behaviour.charge_after, charge)
        if behaviour.respond_when:
            await behaviour.respond_when.wait()
        if not behaviour.status:
            return disconnect(request)
        return web.Response(status=behaviour.status, text=result if behaviour.text is None else behaviour.text)


class Proxy:
    def __init__(self, target: str, http: aiohttp.ClientSession) -> None:
        self._target, self._http = target, http
        self.writes = 0
        """Completed requests other than GET."""
        self.faults: dict[str, float | None] = {}
        """Once per key, the response to a request with this step or field is delayed, or lost for None."""

    async def handle(self, request: web.BaseRequest) -> web.Response:
        body = await request.read()
        async with self._http.request(request.method, self._target + request.raw_path, data=body) as response:
            content = await response.read()
        self.writes += request.method != "GET"
        fields: dict[str, Any] = json.loads(body or "{}")
        for name in [*fields, *(step["step"] for step in fields.get("steps", []))]:
            if name in self.faults:
                if (delay := self.faults.pop(name)) is None:
                    return disconnect(request)
                await asyncio.sleep(delay)
        return web.Response(status=response.status, body=content)
