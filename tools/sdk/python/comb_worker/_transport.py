"""HTTP requests with tokens, TLS, failover and resends."""

import asyncio
import base64
import concurrent.futures
import copy
import inspect
import json
import os
import random
import re
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Sequence
from decimal import Decimal
from functools import partial
from typing import Any, ClassVar, TypeVar
from urllib.parse import quote

from ._errors import CombError, ConfigurationError, Rejected, Unavailable
from ._http import Response, request_bytes
from ._logs import log as log
from ._logs import one_line
from ._messages import Json
from ._nodes import Nodes
from ._pool import Pool
from ._shards import NO_MAP, Deployment, MapChanged, Position, Route, ShardMap
from ._spread import create_queue
from ._versions import CHECK_SECONDS, check_versions, parse_health

T = TypeVar("T")
Headers = dict[str, str]
Job = asyncio.Future[T] | concurrent.futures.Future[T]
Token = str | Callable[[], str | Awaitable[str]]

# The daemon responds within 25 seconds, even if its storage stalls.
RESPONSE_SECONDS = 30
CONNECT_SECONDS = 3
# The timeout at a shard that the caller can do without.
BRIEF_RESPONSE_SECONDS = 5
CONFIRM_SECONDS = 1
# A request that takes longer to reach its node is not executed, because it may have been resent and undone.
START_SECONDS = 10
# The wait for a token from an event loop that may be blocked, after which the previous token is used.
BORROW_SECONDS = 0.1
# Proxies decode, merge or reject such segments of a path.
UNSAFE_SEGMENT = re.compile(r"[/\\%?#;\x00-\x1f\x7f-\x9f]|\A\.\.?\Z|\A~base64~")
MAP_PATH = "/api/v1/shards"
POSITION_HEADER = "Comb-Position"
MAX_WARNINGS = 256
SHARD_0 = Route()

# The start and the end of a path, and a field that each of its successful responses has.
EXPECTED_FIELDS = [
    ("/api/v1/ack-and-pop/", "", "acks"),
    ("/api/v1/operations/batch", "", "results"),
    ("/api/v1/operations?", "", "operations"),
    ("/api/v1/lease/", "/extend", "success"),
    ("/api/v1/lease/", "/permit", "granted"),
    ("/api/v1/transaction", "", "success"),
]
# Routes that never report a missing resource, and routes with errors that have only `success` and `error` in common.
ALWAYS_FOUND = ("ack", "push", "lease/", "operations/batch", "operations?", "transaction")
ERRORS_WITHOUT_CODE = ("dlq", "messages", "consumer-groups", "/streams/")
# A proxy that responds with one of these rejects the request's size, which a resend cannot change.
TOO_LARGE = (413, 414, 431)

encode = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode


def segment(name: str) -> str:
    """A name as one segment of a path."""
    if not (isinstance(name, str) and name):
        raise ConfigurationError(f"{name!r} is not a usable name; pass a string that is not empty")
    if UNSAFE_SEGMENT.search(name):
        return "~base64~" + base64.urlsafe_b64encode(name.encode()).decode().rstrip("=")
    return quote(name, safe="")


def _usable(text: str) -> str:
    if not ((token := text.lstrip("\ufeff").strip()).isascii() and token.isprintable()):
        raise ConfigurationError("the token contains invalid characters; use the output of `combctl token`")
    return token


def _parse(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        # Python refuses very long integers, and one such payload must not block its partition.
        return json.loads(body, parse_int=lambda digits: int(digits) if len(digits) < 640 else Decimal(digits))


def _remedy(status: int) -> str:
    """The advice for a response that is not the daemon's."""
    if status in TOO_LARGE:
        return "a proxy limits the size of requests, so raise its limit or send less"
    if status in (502, 503, 504):
        return "a proxy got no response, so check the daemon and the proxy's timeout"
    return "check that the URL leads to Comb"


def _rejection(status: int, body: bytes, path: str = "") -> Rejected:
    try:
        error = json.loads(body)
        code, message = error.get("code", "error"), error["error"]
        if "code" not in error and "detail" in error:  # the format of the routes for keys, timers and locks
            code, message = message, error["detail"]
        elif status == 403 and "detail" in error and path.endswith("/register"):
            message = error["detail"]
        if status == 401:
            message += "; pass a valid token to Client, or set COMB_TOKEN"
        rejection = Rejected(status, code, message)
        rejection._reason = error.get("reason", code)
        rejection._never_fits = rejection.code in ("backlog_full", "quota_exceeded") and bool(error.get("oversized"))
        rejection._quota, rejection._policy = error.get("quota", ""), error.get("policy", "")
        rejection._is_used_up = bool(rejection._quota) and error.get("used", 0) >= error.get("limit", 1)
        rejection._redirection = error if rejection.code == "wrong_shard" else None
        return rejection
    except (ValueError, KeyError, TypeError, AttributeError):
        return Rejected(status, "error", f"unexpected response {body[:100]!r}; {_remedy(status)}")


def _is_comb_error(path: str, status: int, fields: dict[str, Any]) -> bool:
    route, code = path.removeprefix("/api/v1/"), fields.get("code")
    if status == 404 and route.startswith(ALWAYS_FOUND):
        return code == "no_such_route"
    if isinstance(code, str):
        return code.islower()
    if route.startswith(ERRORS_WITHOUT_CODE):
        return "success" in fields
    return status != 404 and ("messages" in fields or ("reason" in fields and "detail" in fields))


def _is_from_comb(path: str, status: int, document: object) -> bool:
    """Tells the daemon's JSON from that of a proxy or of another service."""
    fields = document if isinstance(document, dict) else {}
    if status >= 300:
        return "error" in fields and _is_comb_error(path, status, fields)
    if path == "/api/v1/push":
        return status == 201
    if path == "/api/v1/timers":
        return "results" in fields
    return all(name in fields for start, end, name in EXPECTED_FIELDS if path.startswith(start) and path.endswith(end))


def is_transient(status: int) -> bool:
    return status in (408, 429) or status >= 500


def is_outage(error: CombError) -> bool:
    """Whether another node, or a newer map, may help."""
    return error.status >= 500 or bool(error._redirection) if isinstance(error, Rejected) else True


class _TokenRejected(Unavailable):
    """One shard rejects a token that others may accept."""


def _may_be_committed(error: CombError) -> bool:
    if isinstance(error, Rejected):
        return error.status >= 500 and error.code != "shard_inactive"
    return not isinstance(error, _TokenRejected)


def _rejects_token(outcome: object) -> bool:
    return isinstance(outcome, Rejected) and outcome.status in (401, 403)


async def outcome_of(work: Awaitable[T]) -> T | CombError:
    try:
        return await work
    except CombError as error:
        return error


class Transport(ABC):
    default_redirect: ClassVar[Deployment | None] = None
    """A test's daemon, for all transports without URLs of their own."""

    def __init__(self, urls: Sequence[str] | None, token: Token | None, tls: ssl.SSLContext | None) -> None:
        self._is_default = urls is None
        if urls is None:
            urls = os.environ.get("COMB_URL") or "http://127.0.0.1:6632"
        self._deployment = Deployment(urls.split(",") if isinstance(urls, str) else urls, tls)
        self.redirect: Deployment | None = None
        """A test's daemon, for this transport."""
        self.sends_positions = False
        """Set by a worker that has an effect."""
        self._token = token
        self._next_warning = 0.0
        self._warned: set[int] = set()
        self._has_reached_comb = False
        self._checked_until: dict[str, float] = {}
        """By URL, the time until which its version need not be checked again."""
        self._clock_offsets: dict[str, float] = {}

    @property
    def deployment(self) -> Deployment:
        return self.redirect or (self.default_redirect if self._is_default else None) or self._deployment

    @property
    def map(self) -> ShardMap:
        return self.deployment.map

    def daemon_time(self, route: Route, moment: float) -> float | None:
        """The Unix time on a shard's clock at this monotonic time, if it is known."""
        urls = self.deployment.nodes(known := self.map, known.addressee(route.shard or 0)).urls
        return min((self._clock_offsets[url] + moment for url in urls if url in self._clock_offsets), default=None)

    async def close(self) -> None:
        self._deployment.close()

    @abstractmethod
    async def _sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def _exchange(self, method: str, nodes: Nodes, base: str, request: bytes, timeout: float) -> Response:
        """Sends a request once."""

    @abstractmethod
    async def _concurrently(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]: ...

    @abstractmethod
    def start(self, work: Coroutine[Any, Any, T]) -> Job[T]:
        """Runs requests in the background. Cancelling the job does not stop a thread."""

    @abstractmethod
    async def wait(self, jobs: Collection[Any], seconds: float | None) -> None:
        """Returns when one of the jobs is done, or the time has passed."""

    async def gather(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T | CombError]:
        """Runs requests independently, and returns the result or the error of each."""
        if len(works) == 1:
            return [await outcome_of(works[0])]
        try:
            return await self._concurrently([outcome_of(work) for work in works])
        finally:
            for work in works:
                if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                    work.close()

    async def request(self, method: str, path: str, body: object, *, retry_for: float, **options: Any) -> Any:
        """`send` with a body that is not encoded yet."""
        data = None if body is None else encode(body).encode()
        return await self.send(method, path, data, retry_for=retry_for, **options)

    async def send(
        self,
        method: str,
        path: str,
        data: bytes | None,
        *,
        retry_for: float,
        limit: float = RESPONSE_SECONDS,
        grows: bool = False,
        route: Route = SHARD_0,
        token: str | None = None,
        on_doubt: Callable[[CombError], None] | None = None,
    ) -> Any:
        """Sends a request, and resends it for `retry_for` seconds. Each URL of its shard is tried at least once.

        A try takes up to `limit` seconds, which double after a timeout if it `grows`. `token` is the caller's own.
        `on_doubt` receives each failure after which the request may have been committed.
        """
        deployment, deadline, rounds, tried = self.deployment, time.monotonic() + retry_for, 0, set[str]()
        timeout = BRIEF_RESPONSE_SECONDS if route.is_brief else limit
        while True:
            if route.is_outdated(known := deployment.map):
                raise MapChanged
            shard = known.addressee(deployment.home if route.shard is None else route.shard)
            nodes = deployment.nodes(known, shard)
            while not nodes.is_chosen:
                nodes.watch()
                await self._sleep(0.002)
            if not nodes.is_compared and len(nodes.leaders) > 1:
                await self._check_related(nodes.leaders, token)
                nodes.is_compared = True
            base, headers = nodes.pick(tried), {"Comb-Shard": known.header(shard)}
            position = deployment.positions[shard] if self.sends_positions else None
            if path.startswith(("/health", MAP_PATH)):
                headers, position = {}, None
            sent_at = time.monotonic()
            try:
                send = partial(self._send, method, nodes, base, path, data, headers, timeout, token, position)
                send = partial(self._at_shard, send, deployment, shard, base, token)
                response = await self._with_queues(send, route, token)
                deployment.failing.discard(shard)
                return response
            except (Rejected, Unavailable) as error:
                if grows and time.monotonic() >= sent_at + timeout:
                    timeout = min(2 * timeout, RESPONSE_SECONDS)
                if redirection := isinstance(error, Rejected) and error._redirection:
                    await self._adopt(deployment, redirection, token)
                    if deployment.map is not known:
                        tried = set()
                        continue
                    if route.follows and "owner" in redirection:
                        raise
                if is_outage(error):
                    nodes.failed(base)
                    self._checked_until.pop(base, None)
                    if on_doubt and _may_be_committed(error):
                        on_doubt(error)
                tried.add(base)
                if tried.issuperset(nodes.urls):
                    rounds, tried = rounds + 1, set()
                    if is_outage(error) and known is not NO_MAP:
                        deployment.failing.add(shard)
                        await self._refresh(deployment, shard, token, CONNECT_SECONDS)
                if deployment.map is not known:
                    tried = set()
                    continue
                if not self.may_resend(error) or (rounds and time.monotonic() >= deadline):
                    raise
                self.warn(error, shard)
            if not tried:
                await self.back_off(rounds)

    async def _at_shard(
        self, send: Callable[[], Awaitable[T]], deployment: Deployment, shard: int, base: str, token: str | None
    ) -> T:
        """Names the shard in an outage, and counts it as down if the token is not rejected everywhere."""
        try:
            return await send()
        except Unavailable as error:
            if len(deployment.map.urls) > 1:
                error.args = (f"shard {shard}: {error}",)
            raise
        except Rejected as error:
            if _rejects_token(error) and await self._is_misconfigured(deployment, base, error, token):
                remedy = "not all shards reject this token, so compare their auth settings"
                raise _TokenRejected(f"shard {shard}: {base} responds with: {error}; {remedy}") from None
            raise

    async def _is_misconfigured(self, deployment: Deployment, base: str, error: Rejected, token: str | None) -> bool:
        """Whether `base` rejects the token itself, while some shard does not. Every role may read the map."""
        read = partial(self._read_map, token=token, timeout=CONFIRM_SECONDS)
        if len(deployment.configured.urls if deployment.map is NO_MAP else deployment.map.urls) < 2:
            return False
        if error.status == 403 and not _rejects_token(await outcome_of(read(base))):
            return False
        if deployment.map is NO_MAP:
            for response in await self.gather([read(url) for url in deployment.configured.urls if url != base]):
                if isinstance(response, dict):
                    await self._adopt(deployment, response, token)
            return len(deployment.map.urls) > 1
        for urls in map(deployment.permitted, deployment.map.urls.values()):
            if urls and urls != [base]:
                outcomes = await self.gather([read(url) for url in urls])
                if any(isinstance(each, dict) for each in outcomes) or not any(map(_rejects_token, outcomes)):
                    return True
        return False

    async def _with_queues(self, send: Callable[[], Awaitable[T]], route: Route, token: str | None) -> T:
        """Creates the spread queues that the shard lacks."""
        try:
            return await send()
        except Rejected as error:
            if error.code != "queue_not_configured" or not route.queues:
                raise
            try:
                for queue in route.queues:
                    await create_queue(self, queue, route.shard, token)
            except Rejected as refusal:
                raise (error if refusal.status == 403 else refusal) from None
        try:
            return await send()
        except Rejected as error:
            if error.code == "queue_not_configured":  # the shard was skipped as unavailable
                raise Unavailable(str(error)) from None
            raise

    async def _adopt(self, deployment: Deployment, response: Json, token: str | None) -> None:
        """Confirms the first map before any request uses it, because a shard that was replaced serves an old one."""
        if deployment.map is NO_MAP:
            (trial := copy.copy(deployment)).adopt(response)
            if len(trial.map.urls) > 1:
                await self._refresh(trial, trial.home, token, CONFIRM_SECONDS)
            response = response | {"map": trial.map.document}
        deployment.adopt(response)

    async def _refresh(self, deployment: Deployment, shard: int, token: str | None, timeout: float) -> None:
        """Asks the nodes of other shards for the map, because this shard may have moved."""

        async def ask(url: str) -> None:
            deployment.adopt(await self._read_map(url, token, timeout))

        urls = deployment.informants(shard)
        failed = {url for url, error in zip(urls, await self.gather([ask(url) for url in urls]), strict=True) if error}
        deployment.failing.update(other for other, own in deployment.map.urls.items() if failed.issuperset(own))

    async def _check_related(self, leaders: list[str], token: str | None) -> None:
        """Several URLs may lead if they belong to one log, or to the shards of one deployment."""
        responses = await self.gather([self._read_map(url, token, CONFIRM_SECONDS) for url in leaders])
        known = {url: each for url, each in zip(leaders, responses, strict=True) if isinstance(each, dict)}
        logs = {each.get("id") for each in known.values()}
        deployments = {(each.get("map") or {}).get("deployment", each.get("id")) for each in known.values()}
        if len(logs) > 1 and len(deployments) > 1:
            raise ConfigurationError(
                f"{', '.join(known)} are not one cluster or deployment, so a failover between them strands messages "
                "and can repeat effects; list only URLs that belong together"
            )

    async def _read_map(self, url: str, token: str | None, timeout: float) -> Any:
        return await self._send("GET", Nodes([url], None), url, MAP_PATH, None, {}, timeout, token)

    def warn(self, error: CombError, shard: int | None = None) -> None:
        if time.monotonic() >= self._next_warning:
            self._next_warning = time.monotonic() + 5
            label = f"shard {shard}: " if self.map.rules and shard is not None else ""
            log.warning("%s%s; retrying", label, str(error).removeprefix(label))

    def warn_once(self, text: str) -> None:
        """Logs each distinct text once, up to a limit."""
        if len(self._warned) < MAX_WARNINGS and hash(text) not in self._warned:
            self._warned.add(hash(text))
            last = "; further warnings are not logged" if len(self._warned) == MAX_WARNINGS else ""
            log.warning("%s%s", one_line(text), last)

    async def back_off(self, rounds: int) -> None:
        await self._sleep(0.03 * 2 ** min(rounds, 6) * random.uniform(0.5, 1))

    def may_resend(self, error: CombError) -> bool:
        if not isinstance(error, Rejected):
            return isinstance(error, Unavailable)
        return is_transient(error.status) or is_outage(error) or (error.status == 401 and callable(self._token))

    def _with_timeout(self, token: Awaitable[str]) -> Awaitable[str]:
        return token

    async def token(self) -> str | None:
        if self._token is None:
            return None
        try:
            supplied = self._token() if callable(self._token) else self._token
            text = supplied if isinstance(supplied, str) else await self._with_timeout(supplied)
            return _usable(text)
        except ConfigurationError:
            raise
        except Exception as error:
            raise Unavailable(f"the token function raised {type(error).__name__}") from error

    async def _check_version(self, nodes: Nodes, base: str, timeout: float, headers: Headers) -> None:
        """Raises if the node or its leader is older than this library. A proxy that hides the route passes."""
        headers = {name: value for name, value in headers.items() if name == "Authorization"}
        sent_at = time.monotonic()
        request = request_bytes("GET", base, "/health", None, headers)
        response = await self._exchange("GET", nodes, base, request, timeout)
        status, body = response.status, response.body
        if health := parse_health(body):
            check_versions(base, health)
            # A response that is read late would make the daemon's clock seem slow, and all requests too old.
            is_usable = time.monotonic() < sent_at + 1 or base not in self._clock_offsets
            if is_usable and isinstance(now_ms := health.get("nowMs"), int):
                self._clock_offsets[base] = now_ms / 1000 - time.monotonic()
        elif is_transient(status):
            raise _rejection(status, body)
        if not health or health.get("leaderVersion"):
            self._checked_until[base] = time.monotonic() + CHECK_SECONDS

    async def _send(
        self,
        method: str,
        nodes: Nodes,
        base: str,
        path: str,
        data: bytes | None,
        headers: Headers,
        timeout: float,
        token: str | None,
        position: Position | None = None,
    ) -> Any:
        headers = headers | {"Content-Type": "application/json"}
        if (token := await self.token() if token is None else token) is not None:
            headers["Authorization"] = f"Bearer {token}"
        if path != MAP_PATH and time.monotonic() >= self._checked_until.get(base, 0):
            await self._check_version(nodes, base, min(timeout, RESPONSE_SECONDS), headers)
        if path != MAP_PATH and (offset := self._clock_offsets.get(base)) is not None:
            headers["Comb-Start-By"] = str(int((offset + time.monotonic() + START_SECONDS) * 1000))
        if position:
            headers[POSITION_HEADER] = position.value
        response = await self._exchange(method, nodes, base, request_bytes(method, base, path, data, headers), timeout)
        status, body = response.status, response.body
        for warning in response.headers.get("comb-warning", ()):
            self.warn_once(f"the daemon warns: {warning}")
        if position and status != 421:  # that may come from another shard
            position.update(response.headers.get(POSITION_HEADER.lower(), [""])[0])
        try:
            document = None if status == 204 else _parse(body)
            is_comb = _is_from_comb(path, status, document)
        except ValueError:
            is_comb = False
        if is_comb:
            self._has_reached_comb = True
            if status < 300:
                return document
        else:
            self._checked_until.pop(base, None)
            if self._has_reached_comb and not (is_transient(status) or status in TOO_LARGE):
                raise Unavailable(f"the response from {base} is not Comb's: HTTP {status} {body[:100]!r}")
        raise _rejection(status, body, path)

    def _failure(self, nodes: Nodes, base: str, error: OSError, is_unsent: bool) -> CombError:
        if isinstance(error, ssl.SSLCertVerificationError) and len(nodes.urls) == 1:
            return ConfigurationError(
                f"cannot verify the certificate of {base}: {error}; "
                "check the host name, and pass ca_file or set COMB_CA_CERT"
            )
        is_refused = isinstance(error, ssl.SSLError) and error.errno == ssl.SSL_ERROR_SSL
        remedy = "; check the URL's scheme and the client certificate" if is_refused else ""
        failure = Unavailable(f"no response from {base}: {str(error) or type(error).__name__}{remedy}")
        failure._is_unsent = is_unsent
        return failure


def forget_closed_loops(by_loop: dict[asyncio.AbstractEventLoop, Any]) -> None:
    for loop in list(by_loop):
        if loop.is_closed():
            by_loop.pop(loop, None)


class AsyncTransport(Transport):
    def __init__(self, urls: Sequence[str] | None, token: Token | None, tls: ssl.SSLContext | None) -> None:
        super().__init__(urls, token, tls)
        self._tls = tls
        self._pools: dict[asyncio.AbstractEventLoop, tuple[Pool, AsyncGenerator[object, None]]] = {}
        self._jobs: set[asyncio.Task[Any]] = set()
        self._thread = threading.local()
        self._awaited_token: str | None = None

    async def close(self) -> None:
        await super().close()
        if pool := self._pools.get(asyncio.get_running_loop()):
            await pool[1].aclose()

    async def _pool(self) -> Pool:
        loop = asyncio.get_running_loop()
        if loop not in self._pools:
            forget_closed_loops(self._pools)
            closer = self._close_with_loop(loop, pool := Pool(self._tls))
            self._pools[loop] = (pool, closer)
            await anext(closer)
        return self._pools[loop][0]

    async def _close_with_loop(self, loop: asyncio.AbstractEventLoop, pool: Pool) -> AsyncGenerator[object, None]:
        """`asyncio.run` closes suspended generators before it closes its loop."""
        try:
            yield None
        finally:
            self._pools.pop(loop, None)
            await pool.close()

    def borrow_tokens_from(self, loop: asyncio.AbstractEventLoop) -> None:
        """Makes this thread call an asynchronous token function on `loop`, to which its resources may belong."""
        self._thread.lender, self._thread.loan = loop, None

    async def token(self) -> str | None:
        if not (self._awaited_token and (loop := getattr(self._thread, "lender", None))):
            return await super().token()
        if not self._thread.loan or self._thread.loan.done():
            self._thread.loan = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(outcome_of(self.token()), loop))
        await asyncio.wait([self._thread.loan], timeout=BORROW_SECONDS)
        return _usable(self._awaited_token)

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _concurrently(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        tasks = [asyncio.create_task(work) for work in works]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def start(self, work: Coroutine[Any, Any, T]) -> Job[T]:
        self._jobs.add(task := asyncio.create_task(work))
        task.add_done_callback(self._jobs.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # it may never be awaited
        return task

    async def wait(self, jobs: Collection[Any], seconds: float | None) -> None:
        await asyncio.wait(jobs, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)

    async def _with_timeout(self, token: Awaitable[str]) -> str:
        """A push that waits for its token delays the later ones for its partition."""
        async with asyncio.timeout(RESPONSE_SECONDS):
            self._awaited_token = await token
            return self._awaited_token

    async def _exchange(self, method: str, nodes: Nodes, base: str, request: bytes, timeout: float) -> Response:
        pool, loop = await self._pool(), asyncio.get_running_loop()
        try:
            link = pool.idle.take(base) or await pool.connect(base, min(CONNECT_SECONDS, timeout))
        except OSError as error:
            raise self._failure(nodes, base, error, is_unsent=True) from None
        response = None
        try:
            with nodes.request_to(base, lambda: loop.call_soon_threadsafe(link.fail, TimeoutError())):
                response = await link.exchange(method, request, timeout)
                return response
        except OSError as error:
            pool.idle.close()  # they are probably dead too
            raise self._failure(nodes, base, error, is_unsent=False) from None
        finally:
            pool.release(base, link, response)
