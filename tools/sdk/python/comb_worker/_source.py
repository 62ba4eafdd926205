"""One shard of a subscription. Without shards, a subscription has a single source."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from ._errors import ConfigurationError, Rejected
from ._leases import Batch
from ._logs import log
from ._messages import Json
from ._pops import group_path
from ._shards import Route
from ._spread import Registration
from ._subscription import Session, Subscription
from ._transport import RESPONSE_SECONDS

# The start of a worker waits this long for all shards to be prepared.
PREPARE_SECONDS = 2
DELETED_SECONDS = 5

Steps = tuple[float, list[Json], asyncio.Future[list[Json] | None]]
"""A deadline, the steps that a running batch is waiting for, and their results."""


@dataclass(eq=False)
class Source:
    subscription: Subscription
    session: Session
    register: Callable[[Route], Awaitable[Json]]
    finished: deque[tuple[float, Batch]] = field(default_factory=deque)
    """The batches to report, with the time by which each must leave."""
    steps: deque[Steps] = field(default_factory=deque)
    reports: int = 0
    step_requests: int = 0
    pops: int = 0
    """The requests in flight that may deliver messages."""
    poll: asyncio.Task[None] | None = None
    pop_after: float = 0
    held: int = 0
    """The batches that are waiting or running."""
    popped_at: float = 0
    is_prepared: bool = False
    is_idle: bool = False
    """Its latest pop was empty."""
    has_tasks: bool = False
    shard_id: str = ""
    """The shard that was prepared. Its replacement has another id."""
    is_deleted: bool = False

    async def prepare(self) -> None:
        """Registers the worker. If that is repeated, the running calls keep the terms of the first time."""
        session, subscription = self.session, self.subscription
        try:
            registered = await self.register(session.route)
        except Rejected as error:
            if error.status not in (400, 403, 409):
                raise
            raise ConfigurationError(str(error)) from None
        subscription.registration, shard_id = registered["registration"], self._current_id()
        if not self.is_prepared or self.shard_id not in ("", shard_id):
            await (subscription.for_shard() if self.is_prepared else subscription).prepare(session, registered)
        self.is_prepared, self.shard_id = True, shard_id

    def _current_id(self) -> str:
        return self.session.transport.map.ids[self.session.route.shard or 0]

    async def wait_for_messages(self, path: str) -> Any:
        """Polls. Returns None if the daemon lacks the group or the contract."""
        options = self.subscription.options
        group = f"the group {options.group!r} of {options.queue!r}"
        self.shard_id = self.shard_id or self._current_id()
        if self.shard_id != self._current_id():
            log.warning("shard %d was replaced; repeating the start-up there", self.session.route.shard)
            await self.prepare()
            return None
        try:
            response, self.is_deleted = await self.session.intake.poll(path, self.session.route), False
            return response
        except Rejected as error:
            if error.code == "group_deleted":
                if not self.is_deleted:
                    log.error("%s was deleted, so this worker takes no messages for it until it is registered", group)
                self.is_deleted, self.pop_after = True, time.monotonic() + DELETED_SECONDS
                return None
            if error.code == "contract_mismatch":
                raise ConfigurationError(error.message) from None
            if error.code != "registration_lost":
                raise
        log.warning("the daemon has lost %s; repeating the start-up", group)
        await self.prepare()
        self.pop_after = time.monotonic() + 0.25
        return None

    def priority(self) -> tuple[int, float]:
        """The source with the lowest value gets free capacity first."""
        return self.held, self.popped_at


def sources_of(
    subscription: Subscription, session: Session, waiting: Callable[[Awaitable[Any]], Awaitable[Any]]
) -> list[Source]:
    options, transport = subscription.options, session.transport
    queue, plan, lock = options.queue, transport.map, asyncio.Lock()
    routes = [Route(shard, plan, (queue,)) for shard in plan.rule(queue).shards]
    registration = Registration(transport, group_path(queue, options.group), options.start, subscription.declaration())

    async def register(route: Route) -> Json:
        if registration.wanted == "new" and subscription.starts_in_background:
            # The program may have pushed messages while the daemon was down, and those count as new.
            await registration.read(route, math.inf)
            is_late = time.monotonic() > session.started_at + PREPARE_SECONDS
            if is_late and (started := transport.daemon_time(route, session.started_at)):
                registration.wanted = datetime.fromtimestamp(started, UTC).isoformat()
        if len(routes) > 1:
            async with lock:
                await registration.agree(routes, math.inf)
        return await registration.register(route, math.inf)

    waiting = waiting if len(routes) > 1 else session.waiting
    session = replace(session, waiting=waiting, try_seconds=min(max(1, options.lease / 6), RESPONSE_SECONDS))
    copies = [subscription, *(subscription.for_shard() for _ in routes[1:])]
    return [Source(it, replace(session, route=route), register) for it, route in zip(copies, routes, strict=True)]
