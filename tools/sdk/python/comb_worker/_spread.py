"""Requests that involve several shards: creating a queue, registering a group, and searching."""

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from ._errors import CombError, ConfigurationError, Rejected, Unavailable
from ._messages import Json
from ._shards import MapChanged, Route

if TYPE_CHECKING:
    from ._transport import Transport

T = TypeVar("T")
Outcomes = Mapping[Route, T | CombError]

# The interval at which a call checks whether it can skip the shards that have not responded.
CHECK_SECONDS = 0.05


def skip(transport: "Transport", route: Route) -> Unavailable:
    transport.deployment.failing.add(route.shard or 0)
    transport.warn(error := Unavailable(f"shard {route.shard}: no response in time"), route.shard)
    return error


def responses(outcomes: Outcomes[T]) -> dict[Route, T]:
    return {route: outcome for route, outcome in outcomes.items() if not isinstance(outcome, CombError)}


def failure(transport: "Transport", outcomes: Outcomes[T]) -> CombError | None:
    """The first error that a resend cannot fix, or else the first outage."""
    return min((it for it in outcomes.values() if isinstance(it, CombError)), key=transport.may_resend, default=None)


async def ask_shards(
    transport: "Transport",
    routes: Sequence[Route],
    ask: Callable[[Route, float], Awaitable[T]],
    is_enough: Callable[[dict[Route, T]], bool],
    retry_for: float = 0,
) -> Outcomes[T]:
    """Asks shards concurrently, and returns the outcome of each. `ask` receives the time for its own resends.

    Slow and failing shards are skipped only if the responses so far are enough, or one is a final rejection. Otherwise
    the call depends on them, and they get their full time.
    """
    outcomes: dict[Route, T | CombError] = {}
    started, has_ended = time.monotonic(), False

    async def persist(route: Route) -> None:
        rounds = 0
        # The resends are made here, because a thread must not send any after the call has returned.
        while not has_ended:
            try:
                outcomes[route] = await ask(route, retry_for if len(routes) == 1 else 0)
                return
            except CombError as error:
                outcomes[route] = error
                if len(routes) == 1 or not transport.may_resend(error) or time.monotonic() >= started + retry_for:
                    return
                transport.warn(error, route.shard)
            await transport.back_off(rounds := rounds + 1)

    def may_end(known: Outcomes[T]) -> bool:
        error, waited = failure(transport, known), time.monotonic() - started
        is_decided = is_enough(responses(known)) or bool(error and not transport.may_resend(error))
        return is_decided and all(it in known or waited >= transport.deployment.skip_after(it.shard) for it in routes)

    if len(routes) == 1:
        await persist(routes[0])
        return outcomes
    jobs = [transport.start(persist(route)) for route in routes]
    try:
        while (running := [job for job in jobs if not job.done()]) and not may_end(outcomes.copy()):
            await transport.wait(running, CHECK_SECONDS)
        for job in jobs:
            if job.done():
                job.result()
        return {route: outcomes[route] if route in outcomes else skip(transport, route) for route in routes}
    finally:
        has_ended = True
        for job in jobs:
            job.cancel()


async def create_queue(transport: "Transport", queue: str, shard: int | None, token: str | None) -> None:
    """Gives a spread queue to `shard` and the available others that lack it, with the options that it has elsewhere.

    Every client configures the rule's first shard first. So defaults are safe only if that shard lacks the queue.
    """
    if not (rule := transport.map.rule(queue)).is_spread:
        return
    routes = {number: Route(number, is_brief=True) for number in rule.shards}
    first, own = routes[rule.shards[0]], routes.get(shard or 0)

    async def post(to: list[Route], path: str, is_enough: Callable[[dict[Route, Json]], bool]) -> dict[Route, Json]:
        async def ask(route: Route, _: float) -> Any:
            return await transport.request("POST", path, body, retry_for=0, route=route, token=token)

        outcomes = await ask_shards(transport, to, ask, lambda it: (own in it or own not in to) and is_enough(it))
        if (error := failure(transport, outcomes)) and not transport.may_resend(error):
            raise error
        return responses(outcomes)

    def has_options(previews: dict[Route, Json]) -> bool:
        return first in previews or any(preview["exists"] for preview in previews.values())

    body: Json = {"queue": queue}
    previews = await post(list(routes.values()), "/api/v1/configure/preview", has_options)
    lacking = [route for route, preview in previews.items() if not preview["exists"]]
    if existing := [preview for preview in previews.values() if preview["exists"]]:
        # `own` always has a `retryDelay`, which would be enforced if it were sent alone.
        body["options"] = {"retryDelayEnforced": False} | existing[0]["own"]
    elif first in previews:
        await transport.request("POST", "/api/v1/configure", body, retry_for=0, route=lacking.pop(0), token=token)
    else:
        raise Unavailable(f"cannot create the queue {queue!r} while shard {first.shard} is unavailable")
    await post(lacking, "/api/v1/configure", lambda _: True)


async def find_operation(
    transport: "Transport", method: str, path: str, body: object, retry_for: float
) -> tuple[Route, Json]:
    """Sends a request for an operation, whose id does not reveal its shard."""
    missing: list[Rejected] = []

    async def ask(route: Route, seconds: float) -> Any:
        try:
            return await transport.request(method, path, body, retry_for=seconds, route=route)
        except MapChanged:  # another shard may have applied the request, so its response is awaited
            return None
        except Rejected as error:
            if error.code != "no_such_operation":
                raise
            missing.append(error)
            return None

    while True:
        plan = transport.map
        routes = [Route(shard, plan) for shard in plan.in_use()]
        outcomes = await ask_shards(transport, routes, ask, lambda found: any(found.values()), retry_for)
        for route, response in responses(outcomes).items():
            if response:
                return Route(route.shard), response
        if not routes[0].is_outdated(transport.map):
            raise failure(transport, outcomes) or missing[-1]


class Registration:
    """Registers a group on the shards of a queue, with one starting point for all."""

    def __init__(self, transport: "Transport", path: str, start: str | None, worker: Json | None = None) -> None:
        self._transport, self._path, self._worker = transport, f"{path}/register", worker
        self.wanted = start
        self._start: str | None = None
        self._registered: set[str] = set()
        """By id, so that a shard that was replaced is registered again."""

    async def agree(self, routes: Sequence[Route], retry_for: float) -> None:
        """Takes the earliest start that a shard has stored, or stores one at the first available shard."""
        transport, deadline, rounds = self._transport, time.monotonic() + retry_for, 0
        while not self._start:
            outcomes = await ask_shards(transport, routes, self.read, bool, deadline - time.monotonic())
            stored, error = responses(outcomes), failure(transport, outcomes)
            if error and not (stored and transport.may_resend(error)):
                raise error
            if starts := [each["start"] for each in stored.values() if each["start"]]:
                self._start = "all" if "all" in starts else min(starts, key=datetime.fromisoformat)
                return
            if required := next((it["startRequired"] for it in stored.values() if it.get("startRequired")), None):
                raise ConfigurationError(required)
            for route in stored:
                try:
                    await self.register(route, 0)
                    return
                except CombError as cause:
                    if not transport.may_resend(error := cause):
                        raise
                    transport.warn(cause, route.shard)
            if error and time.monotonic() >= deadline:
                raise error
            await transport.back_off(rounds := rounds + 1)

    async def ensure(self, route: Route) -> None:
        if (shard := self._transport.map.ids[route.shard or 0]) not in self._registered:
            await self.register(route, 0)
            self._registered.add(shard)

    async def register(self, route: Route, retry_for: float) -> Json:
        response = await self._post(route, retry_for, start=self._start or self.wanted)
        self._start = self._start or response["start"]
        return response

    async def read(self, route: Route, retry_for: float) -> Json:
        return await self._post(route, retry_for, **({"dryRun": True, "start": self.wanted} if self._worker else {}))

    async def _post(self, route: Route, retry_for: float, **fields: object) -> Json:
        body = {name: value for name, value in (fields | {"worker": self._worker}).items() if value}
        return dict(await self._transport.request("POST", self._path, body, retry_for=retry_for, route=route))
