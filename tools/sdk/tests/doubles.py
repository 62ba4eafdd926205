"""A provider without idempotency, a database, and a proxy that observes and disturbs requests to the daemon."""

import asyncio
import contextlib
import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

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
    lag: float = 0
    """Seconds until a lookup can see the charge."""
    seconds: float = 0
    """The time until the response."""
    blocks_until: Path | None = None
    """After the response, the handler blocks its thread until this file exists."""


LOST_RESPONSE = Behaviour(0)
LOST_REQUEST = Behaviour(0, charge_after=None)
DECLINED = Behaviour(402, charge_after=None)
BROKEN = Behaviour(500, charge_after=None)
FATAL = Behaviour(410, charge_after=None)
"""Makes the order worker exit at once with the status `CRASHED`."""
CRASHED = 70
STUCK = Behaviour(425, charge_after=None)
"""Makes the handler ignore its cancellation, and never end."""


def busy(seconds: float) -> Behaviour:
    return Behaviour(429, str(seconds), None)


class Database:
    """The application's paid orders."""

    def __init__(self) -> None:
        self.paid: dict[str, str] = {}
        self.writes: list[str] = []
        self.fails: Callable[[str], bool] = lambda order: False
        self.fatal: set[str] = set()
        """The orders whose write ends the worker."""
        self.available = asyncio.Event()
        self.available.set()

    async def mark_paid(self, order: str, charge: str) -> web.Response:
        self.writes.append(order)
        await self.available.wait()
        if order in self.fatal:
            return web.Response(status=FATAL.status)
        if self.fails(order):
            return web.Response(status=503, text="card=secret")
        self.paid[order] = charge
        return web.Response()


class Provider:
    """Charges on every call, whatever its key. The key only makes a charge searchable."""

    def __init__(self) -> None:
        self.url = ""
        self.script: dict[str, list[Behaviour]] = defaultdict(list)
        self.default: Callable[[], Behaviour] = Behaviour
        self.lookup_fails: Callable[[], bool] = lambda: False
        self.lookup_delay = 0.0
        self.lookups = 0
        self.started_lookups = 0
        self.calls: list[str] = []
        self.call_times: dict[str, list[float]] = defaultdict(list)
        self.charged: list[str] = []
        self.keys: dict[str, str] = {}
        self.books: dict[str, list[str]] = {}
        self.visible_at: dict[str, float] = {}
        self.database = Database()
        self.cancellations: list[str] = []
        """The order and the reason of each call of a failed step."""
        self.cancel_script: dict[str, list[tuple[int, str]]] = {}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        key = request.url.parts[-1]
        if request.url.parts[1] == "paid":
            return await self.database.mark_paid(request.url.parts[2], key)
        if request.url.parts[1] == "cancel":
            self.cancellations.append(f"{request.url.parts[2]} {key}")
            status, text = (self.cancel_script.get(request.url.parts[2]) or [(200, "")]).pop(0)
            return web.Response(status=status, text=text)
        if request.url.parts[1] == "find":
            found = [each for each in self.books.get(key, []) if self.visible_at[each] <= time.monotonic()]
            self.started_lookups += 1
            await asyncio.sleep(self.lookup_delay)
            self.lookups += 1
            if self.lookup_fails():
                return web.Response(status=503)
            return web.Response(text=",".join(found)) if found else web.Response(status=404)
        return await self.charge(request)

    async def charge(self, request: web.BaseRequest) -> web.Response:
        order, key = request.url.parts[2], request.url.parts[-1]
        self.calls.append(order)
        self.call_times[order].append(time.monotonic())
        self.keys[order] = key
        behaviour = self.script[order].pop(0) if self.script[order] else self.default()
        result = f"ch_{len(self.calls)}"

        def charge() -> None:
            self.charged.append(order)
            self.books.setdefault(key, []).append(result)
            self.visible_at[result] = time.monotonic() + behaviour.lag

        if behaviour.charge_after == 0:
            charge()
        elif behaviour.charge_after:
            asyncio.get_running_loop().call_later(behaviour.charge_after, charge)
        if behaviour.respond_when:
            await behaviour.respond_when.wait()
        if behaviour.seconds:
            await asyncio.sleep(behaviour.seconds)
        if not behaviour.status:
            return disconnect(request)
        if behaviour.blocks_until:
            return web.Response(status=423, text=f"{result} {behaviour.blocks_until}")
        return web.Response(status=behaviour.status, text=result if behaviour.text is None else behaviour.text)


def _forwarded(headers: Mapping[str, str]) -> dict[str, str]:
    names = ("authorization", "comb-position", "comb-shard")
    return {name: value for name, value in headers.items() if name.lower() in names}


class Proxy:
    def __init__(self, target: str, http: aiohttp.ClientSession) -> None:
        self._target, self._http = target, http
        self.url = ""
        self.prefix = ""
        """Comb is served under this path. As in nginx, the rest of the path is then decoded and encoded again."""
        self.steps = Counter[str]()
        self._sent = set[str]()
        self.requests: list[tuple[str, str | None]] = []
        """The path and the `Comb-Position` of each request, except for `/health`."""
        self.writes = 0
        """Completed requests other than GET."""
        self.faults: dict[str, float | None] = {}
        """Once per key, the response to a request with this step or field is delayed, or lost for None."""
        self.health: dict[str, Any] = {}
        """Fields that replace those in the response to `GET /health`, such as the version."""
        self.own_health: list[tuple[int, str]] = []
        """The next requests for `/health` get these instead of being forwarded."""
        self.health_checks = 0
        self.lose: list[str] = []
        """Once per transaction id, the response to its push is lost."""
        self.hold: str | None = None
        """A push with this transaction id is forwarded only after `released`."""
        self.hold_step: str | None = None
        """So is the next request with this step."""
        self.max_operations = math.inf
        """A request with the steps of more operations is too large."""
        self.failing_result: str | None = None
        """Requests with this result id get 500 until `released`."""
        self.released = asyncio.Event()
        self.renewals = 0
        self.holds_polls = False
        """The response to a long poll is forwarded only after `released`."""
        self.held_polls = 0
        self.own_responses: list[tuple[int, str]] = []
        """The next other requests get these instead of being forwarded."""
        self.intercept: Callable[[web.BaseRequest], Awaitable[web.Response | None]] | None = None
        """Sees each request first, and may delay it or respond instead of the daemon."""
        self.clients = set[object]()
        """The address of each connection."""
        self.acks_without_pop = 0

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.clients.add(request.get_extra_info("peername"))
        if self.intercept and (own := await self.intercept(request)) is not None:
            return own
        is_health = request.path == f"{self.prefix}/health"
        self.health_checks += is_health
        if own_responses := self.own_health if is_health else self.own_responses:
            status, text = own_responses.pop(0)
            return web.Response(status=status, text=text)
        body, path = await request.read(), request.raw_path
        if self.prefix:
            path = quote(request.path.removeprefix(self.prefix)) + "".join(path.partition("?")[1:])
        if not is_health:
            self.requests.append((request.path, request.headers.get("Comb-Position")))
        fields: dict[str, Any] = json.loads(body or "{}")
        steps = [step["step"] for step in fields.get("steps", [])]
        for step in fields.get("steps", []):
            # If the daemon is slow, TypeScript's renewal thread sends a result a second time.
            text = json.dumps(step)
            self.steps[step["step"]] += step["step"] not in ("confirm", "commit") or text not in self._sent
            self._sent.add(text)
        if len({step["operationId"] for step in fields.get("steps", [])}) > self.max_operations:
            return web.Response(status=413)
        if self.failing_result and self.failing_result.encode() in body and not self.released.is_set():
            return web.Response(status=500)
        if self.hold_step in steps:
            self.hold_step = None
            await self.released.wait()
        ids = {item.get("transactionId", "") for item in fields.get("items", [])}
        if self.hold in ids:
            await self.released.wait()
        headers = _forwarded(request.headers)
        if self._http.closed:
            return disconnect(request)
        try:
            async with self._http.request(request.method, self._target + path, data=body, headers=headers) as response:
                content = await response.read()
        except aiohttp.ClientError:
            return disconnect(request)
        if is_health and self.health:
            content = json.dumps(json.loads(content) | self.health).encode()
        self.writes += request.method != "GET"
        self.acks_without_pop += bool(fields.get("acknowledgments")) and fields.get("pop") is False
        self.renewals += request.path.endswith("/extend") and response.ok and json.loads(content)["success"]
        if self.holds_polls and "pollId=" in path:
            self.held_polls += 1
            await self.released.wait()
        if ids.intersection(self.lose):
            self.lose = [each for each in self.lose if each not in ids]
            return disconnect(request)
        for name in [*fields, *steps]:
            if name in self.faults:
                if (delay := self.faults.pop(name)) is None:
                    return disconnect(request)
                await asyncio.sleep(delay)
        return web.Response(status=response.status, body=content, headers=_forwarded(response.headers))


@contextlib.asynccontextmanager
async def proxy_to(target: str) -> AsyncIterator[Proxy]:
    proxy = Proxy(target, http := aiohttp.ClientSession())
    # The session closes first, which ends the long polls that the server would wait for.
    async with serve(proxy.handle) as proxy.url, http:
        yield proxy
