"""The pops of `Client.pop`, which visit the shards of a spread queue in turn."""

import contextlib
import random
import time
from functools import lru_cache
from typing import Any
from urllib.parse import urlencode

from ._errors import CombError
from ._shards import MapChanged, Route
from ._spread import Registration
from ._transport import Transport, segment

# The time in which a waiting pop visits all shards.
ROUND_SECONDS = 0.25
MAX_GROUPS = 1024


def pop_query(group: str, batch: int, wait: float, lease: int, reserve: bool, start: str = "all") -> str:
    return urlencode(
        {
            "consumerGroup": group,
            "batch": batch,
            "leaseSeconds": lease,
            "reserve": str(reserve).lower(),
            "subscriptionMode": start,
            **({"wait": "true", "timeout": round(wait * 1000)} if wait else {}),
        }
    )


def group_path(queue: str, group: str) -> str:
    return f"/api/v1/consumer-groups/{segment(group)}/queues/{segment(queue)}"


class Pops:
    def __init__(self, transport: Transport, retry_for: float) -> None:
        self._transport, self._retry_for = transport, retry_for
        self._registration = lru_cache(MAX_GROUPS)(lambda path: Registration(transport, path, "all"))

    async def pop(self, queue: str, group: str, batch: int, wait: float, lease: int, reserve: bool) -> Any:
        """Skips a shard that is unavailable, unless all are."""
        transport, started, rounds = self._transport, time.monotonic(), 0

        async def ask(route: Route, seconds: float, retry_for: float) -> Any:
            path = f"/api/v1/pop/queue/{segment(queue)}?{pop_query(group, batch, seconds, lease, reserve)}"
            return await transport.request("GET", path, None, retry_for=retry_for, wait=seconds, route=route)

        while not (rule := (plan := transport.map).rule(queue)).is_spread:
            with contextlib.suppress(MapChanged):
                return await ask(Route(rule.shards[0], plan, (queue,)), wait, self._retry_for)
        routes = [Route(shard, plan, (queue,)) for shard in rule.shards]
        if registration := self._registration(group_path(queue, group)) if group else None:
            await registration.agree(routes, self._retry_for)
        pause = 0.0
        while True:
            errors = list[CombError]()
            for route in sorted(routes, key=lambda it: (it.shard in transport.deployment.failing, random.random())):
                try:
                    if registration:
                        await registration.register(route, 0)
                    if (response := await ask(route, pause, 0)) and response["messages"]:
                        return response
                except CombError as error:
                    if not transport.may_resend(error):
                        raise
                    transport.warn(error, route.shard)
                    errors.append(error)
            if len(errors) == len(routes):
                if time.monotonic() >= started + self._retry_for:
                    raise errors[0]
                await transport.back_off(rounds := rounds + 1)
            elif (left := started + wait - time.monotonic()) <= 0:
                return None
            else:
                pause = max(min(left, ROUND_SECONDS) / len(routes), 0.001)
