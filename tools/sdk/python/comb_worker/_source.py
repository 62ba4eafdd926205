"""One shard of a subscription. Without shards, a subscription has a single source."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any

from ._contract import was_deleted
from ._errors import Rejected
from ._history import warn_of_history
from ._messages import Json
from ._pops import group_path
from ._shards import Route
from ._spread import Registration
from ._subscription import Batch, Session, Subscription
from ._transport import log

Steps = tuple[float, list[Json], asyncio.Future[list[Json] | None]]
"""A deadline, the steps that a running batch is waiting for, and their results."""


@dataclass(eq=False)
class Source:
    subscription: Subscription
    session: Session
    register: Callable[[Route], Awaitable[None]]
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
    knows_history: bool = False

    async def prepare(self) -> None:
        await self.register(self.session.route)
        await self.subscription.prepare(self.session)
        self.is_prepared = True

    async def _repeat_start_up(self, session: Session) -> None:
        await Source(self.subscription.for_shard(), session, self.register).prepare()

    async def wait_for_messages(self, path: str) -> Any:
        """Polls. If a restore has lost the contract, it repeats the start-up and returns None."""
        session, options = self.session, self.subscription.options
        # The default group always starts at the first message.
        may_surprise = options.start is None or (options.start != "all" and not options.group)
        if may_surprise and not self.knows_history:
            # This waits for the daemon like a poll, but takes no message.
            await session.request("POST", self.subscription.path, {"acknowledgments": [], "pop": False})
            await warn_of_history(session, options)
            self.knows_history = True
        try:
            return await session.intake.poll(path, session.route)
        except Rejected as error:
            if error.code != "no_contract" or await was_deleted(session, options):
                raise
        text = "the daemon has lost the contract of the group %r in %r; repeating the start-up"
        log.warning(text, options.group, options.queue)
        await self._repeat_start_up(session)
        self.pop_after = time.monotonic() + 1
        return None

    def follow_replacements(self) -> Route:
        """A route that first repeats the start-up if the shard was replaced, and may lack the group or the contract."""
        session, shard, lock, prepared = self.session, self.session.route.shard or 0, asyncio.Lock(), ""

        async def ensure() -> None:
            nonlocal prepared
            async with lock:
                current = session.transport.map.ids[shard]
                if prepared not in ("", current):
                    log.warning("shard %d was replaced; repeating the start-up there", shard)
                    await self._repeat_start_up(session)
                prepared = current

        return replace(session.route, prepare=ensure)

    def priority(self) -> tuple[int, float]:
        """The source with the lowest value gets free capacity first."""
        return self.held, self.popped_at


def sources_of(
    subscription: Subscription, session: Session, waiting: Callable[[Awaitable[Any]], Awaitable[Any]]
) -> list[Source]:
    queue, group, plan = subscription.options.queue, subscription.options.group, session.transport.map
    routes, lock = [Route(shard, plan, (queue,)) for shard in plan.rule(queue).shards], asyncio.Lock()
    registration = None
    if len(routes) > 1 and group:
        registration = Registration(session.transport, group_path(queue, group), subscription.group_start())

    async def register(route: Route) -> None:
        if registration:
            async with lock:
                await registration.agree(routes, math.inf)
            await registration.register(route, math.inf)

    copies = [subscription, *(subscription.for_shard() for _ in routes[1:])]
    sources = [Source(it, replace(session, route=route), register) for it, route in zip(copies, routes, strict=True)]
    waiting = waiting if len(routes) > 1 else session.waiting
    for source in sources:
        source.session = replace(session, route=source.follow_replacements(), waiting=waiting)
    return sources
