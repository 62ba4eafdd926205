"""Requests that involve several shards: creating a queue, registering a group, and searching."""

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from ._errors import CombError, Rejected, Unavailable
from ._messages import Json
from ._shards import MapChanged, Route, ShardMap

if TYPE_CHECKING:
    from ._transport import Transport

T = TypeVar("T")


async def _ask_all(
    transport: "Transport", routes: Sequence[Route], path: str, body: Json, token: str | None = None
) -> dict[int | None, Json]:
    """The responses of the shards that are available."""
    requests = [transport.request("POST", path, body, retry_for=0, route=route, token=token) for route in routes]
    responses = {}
    for route, outcome in zip(routes, await transport.gather(requests), strict=True):
        if not isinstance(outcome, CombError):
            responses[route.shard] = outcome
        elif not transport.may_resend(outcome):
            raise outcome
    return responses


async def create_queue(transport: "Transport", queue: str, token: str | None) -> None:
    """Gives a spread queue to the available shards that lack it, with the options that it has elsewhere.

    Every client configures the rule's first shard first. So defaults are safe only if that shard lacks the queue.
    """
    if not (rule := transport.map.rule(queue)).is_spread:
        return
    routes, first = [Route(shard, is_brief=True) for shard in rule.shards], rule.shards[0]
    previews = await _ask_all(transport, routes, "/api/v1/configure/preview", {"queue": queue}, token)
    body: Json = {"queue": queue}
    lacking = [route for route in routes if route.shard in previews and not previews[route.shard]["exists"]]
    if existing := [preview for preview in previews.values() if preview["exists"]]:
        # `own` always has a `retryDelay`, which would be enforced if it were sent alone.
        body["options"] = {"retryDelayEnforced": False} | existing[0]["own"]
    elif first in previews:
        await transport.request("POST", "/api/v1/configure", body, retry_for=0, route=lacking.pop(0), token=token)
    else:
        raise Unavailable(f"cannot create the queue {queue!r} while shard {first} is unavailable")
    await _ask_all(transport, lacking, "/api/v1/configure", body, token)


async def search(
    transport: "Transport",
    routes: Callable[[ShardMap], Sequence[Route]],
    ask: Callable[[Route, float], Awaitable[T | None]],
    retry_for: float,
    *,
    asks_all: bool = False,
) -> T | None:
    """The first result that a shard has. None means that every shard has responded without one.

    `ask` receives the time for its resends. That is 0 if there are several shards, so that none delays the others.
    """
    deadline, rounds, found = time.monotonic() + retry_for, 0, None
    left = list(routes(transport.map))
    while True:
        failed: dict[Route, CombError] = {}
        try:
            if len(left) == 1 and not rounds:
                return await ask(left[0], retry_for)
            for route in sorted(left, key=lambda route: route.shard in transport.deployment.failing):
                try:
                    found = await ask(route, 0) or found
                except CombError as error:
                    if not transport.may_resend(error):
                        raise
                    failed[route] = error
                if found and not asks_all:
                    break
        except MapChanged:
            left = list(routes(transport.map))
            continue
        if found or not failed:
            return found
        left, rounds = list(failed), rounds + 1
        if time.monotonic() >= deadline:
            raise failed[left[0]]
        transport.warn(failed[left[0]])
        await transport.back_off(rounds)


async def find_operation(
    transport: "Transport", method: str, path: str, body: object, retry_for: float
) -> tuple[Route, Json]:
    """Sends a request for an operation, whose id does not reveal its shard."""
    missing: list[Rejected] = []

    async def ask(route: Route, seconds: float) -> tuple[Route, Json] | None:
        try:
            return Route(route.shard), await transport.request(method, path, body, retry_for=seconds, route=route)
        except Rejected as error:
            if error.code != "no_such_operation":
                raise
            missing.append(error)
            return None

    if found := await search(transport, lambda plan: [Route(n, plan) for n in range(len(plan.ids))], ask, retry_for):
        return found
    raise missing[-1]


class Registration:
    """Registers a group on the shards of a spread queue, with one starting point for all."""

    def __init__(self, transport: "Transport", path: str, start: str) -> None:
        self._transport, self._path, self._wanted = transport, f"{path}/register", start
        self._start: str | None = None
        self._registered: set[str] = set()
        """By id, so that a shard that was replaced is registered again."""

    async def agree(self, routes: Sequence[Route], retry_for: float) -> None:
        """Takes the earliest start that a shard has stored, or stores one at the first available shard."""

        async def ask(route: Route, seconds: float) -> str:
            stored = await _ask_all(self._transport, [replace(it, is_brief=True) for it in routes], self._path, {})
            if starts := [each["start"] for each in stored.values() if each["start"]]:
                return "all" if "all" in starts else str(min(starts, key=datetime.fromisoformat))
            return str((await self._put(route, self._wanted, seconds))["start"])

        self._start = self._start or await search(self._transport, lambda _: routes, ask, retry_for)

    async def register(self, route: Route, retry_for: float) -> None:
        if (shard := self._transport.map.ids[route.shard or 0]) not in self._registered:
            await self._put(route, self._start, retry_for)
            self._registered.add(shard)

    async def _put(self, route: Route, start: str | None, retry_for: float) -> Any:
        return await self._transport.request("POST", self._path, {"start": start}, retry_for=retry_for, route=route)
