"""The pops of `Client.pop`, which visit the shards of a spread queue in turn."""

import contextlib
import random
import time
from enum import Enum
from functools import lru_cache
from typing import Any
from urllib.parse import urlencode

from ._errors import CombError, ConfigurationError
from ._messages import DEFAULT_GROUP, Json, Message, ack_item
from ._shards import MapChanged, Route
from ._spread import Registration, skip
from ._transport import RESPONSE_SECONDS, Job, Transport, segment

# The time in which a waiting pop visits all shards.
ROUND_SECONDS = 0.25
MAX_GROUPS = 1024
# With a delay, a returned delivery does not count towards `maxDeliveries`.
RETURN_SECONDS = 0.001


def group_name(group: object) -> str:
    if group is None or (isinstance(group, Enum) and str(group) != group.value):
        raise ConfigurationError(
            f"group is {group!r}; pass a string: {str(group)!r} if that group exists, or '' for the default group"
        )
    return str(group)


def group_path(queue: str, group: str) -> str:
    return f"/api/v1/consumer-groups/{segment(group or DEFAULT_GROUP)}/queues/{segment(queue)}"


class Pops:
    def __init__(self, transport: Transport, retry_for: float) -> None:
        self._transport, self._retry_for = transport, retry_for
        self._registration = lru_cache(MAX_GROUPS)(lambda path: Registration(transport, path, "all"))
        self._skipped_until: dict[int | None, float] = {}
        """The shards that have yet to respond to an earlier pop."""
        self._latency: dict[int | None, float] = {}
        """The time that a shard took for its latest messages. The next pop allows for it, or none would get them."""

    async def pop(self, queue: str, group: str, batch: int, wait: float, lease: int, reserve: bool) -> Any:
        """Skips a shard that is slow or unavailable, unless all are."""
        transport, started, rounds = self._transport, time.monotonic(), 0
        query: Json = {"consumerGroup": (group := group_name(group)), "batch": batch, "leaseSeconds": lease}
        query |= {"reserve": str(reserve).lower(), "subscriptionMode": "all"}

        async def ask(route: Route, seconds: float, retry_for: float) -> Any:
            waiting = {"wait": "true", "timeout": round(seconds * 1000)} if seconds else {}
            path, limit = f"/api/v1/pop/queue/{segment(queue)}?{urlencode(query | waiting)}", seconds + RESPONSE_SECONDS
            return await transport.request("GET", path, None, retry_for=retry_for, limit=limit, route=route)

        while not (rule := (plan := transport.map).rule(queue)).is_spread:
            with contextlib.suppress(MapChanged):
                return await ask(Route(rule.shards[0], plan, (queue,)), wait, self._retry_for)
        routes = [Route(shard, plan, (queue,)) for shard in rule.shards]
        if registration := self._registration(group_path(queue, group)) if group else None:
            await registration.agree(routes, self._retry_for)

        async def visit(route: Route, pause: float) -> Any:
            sent = time.monotonic()
            if registration:
                await registration.ensure(route)
            response = await ask(route, pause, 0)
            response = response if response and response["messages"] else None
            self._latency[route.shard] = max(0, time.monotonic() - sent - pause) if response else 0
            return response

        pause, has_response = 0.0, True
        pending: dict[Route, Job[Any]] = {}
        errors: dict[Route, CombError] = {}
        try:
            while True:
                may_skip, has_response = has_response, False
                for route in random.sample(routes, len(routes)):
                    if not (job := pending.get(route)):
                        if may_skip and time.monotonic() < self._skipped_until.get(route.shard, 0):
                            continue
                        job = pending[route] = transport.start(visit(route, pause))
                        limit = transport.deployment.skip_after(route.shard) + self._latency.get(route.shard, 0)
                        await transport.wait([job], pause + limit)
                    if not job.done():
                        skip(transport, route)
                        continue
                    try:
                        errors.pop(route, None)
                        if response := pending.pop(route).result():
                            return response
                        has_response = True
                    except CombError as error:
                        if not transport.may_resend(error):
                            raise
                        transport.warn(error, route.shard)
                        errors[route] = error
                if has_response:
                    if (left := started + wait - time.monotonic()) <= 0:
                        return None
                    pause = max(min(left, ROUND_SECONDS) / len(routes), 0.001)
                    continue
                if len(errors) == len(routes) and time.monotonic() >= started + self._retry_for:
                    raise next(iter(errors.values()))
                await transport.back_off(rounds := rounds + 1)
        finally:
            for route, job in pending.items():
                self._skipped_until[route.shard] = time.monotonic() + RESPONSE_SECONDS
                transport.start(self._give_back(queue, route, job))

    async def _give_back(self, queue: str, route: Route, job: Job[Any]) -> None:
        """Returns the messages of a pop that its caller has left. If that fails, their lease expires."""
        try:
            await self._transport.wait([job], None)
            for first in Message.parse_all(job.result(), queue)[:1]:
                body = {"consumerGroup": first.group, **ack_item(first, "retry", delay=RETURN_SECONDS)}
                await self._transport.request("POST", "/api/v1/ack", body, retry_for=0, route=route)
        finally:
            self._skipped_until.pop(route.shard, None)
