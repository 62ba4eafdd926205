"""A consumer that declares a recurring schedule for its queue."""

import asyncio
from collections.abc import Coroutine, Mapping
from datetime import timedelta, tzinfo
from typing import Any

from ._consumer import Consumer, Handler
from ._errors import ConfigurationError, Rejected
from ._messages import Json, Push, seconds_between
from ._shards import routing_key
from ._subscription import Options, Session
from ._transport import encode, log, segment

WATCH_SECONDS = 5
LONGEST_INTERVAL_SECONDS = 366 * 24 * 3600


def timing(cron: str | None, timezone: str | tzinfo | None, every: float | timedelta | None) -> Json:
    if (cron is None) == (every is None):
        raise ConfigurationError("a schedule needs either cron or every; pass exactly one")
    if cron is not None:
        return {"cron": cron} | ({} if timezone is None else {"timezone": str(timezone)})
    if timezone is not None:
        raise ConfigurationError("timezone has no effect on every; remove it, or use cron")
    seconds = every.total_seconds() if isinstance(every, timedelta) else every
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not (seconds >= 1 and seconds % 1 == 0):
        raise ConfigurationError(f"every is {every!r}; use a whole number of seconds of at least 1, or a timedelta")
    return {"everySeconds": int(seconds)}


def content(data: Any, headers: Mapping[str, str] | None, partition: str | None) -> Json:
    push = Push("", {} if data is None else data, headers=headers or {})
    try:
        encode(push.data)
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"data is not JSON: {error}; convert it") from None
    fields = {"payload": push.data} | ({"headers": dict(push.headers)} if push.headers else {})
    return fields | ({} if partition is None else {"partition": partition})


class ScheduledConsumer(Consumer):
    starts_in_background = False

    def __init__(
        self, options: Options, handler: Handler, timeout: float | None, name: str | None, fields: Json
    ) -> None:
        super().__init__(options, handler, timeout)
        name = options.queue.replace("/", "-") if name is None else name
        self._name, self._fields = name, fields
        self._schedule_path = f"/api/v1/schedules/{segment(options.queue)}/{segment(name)}"
        self._label, self._is_test = f"the schedule {name!r} of {options.queue!r}", False
        self._seen: Json | None = None
        """The schedule as the daemon has last shown it."""
        self._created: str | None = None
        """The creation time of the queue in which this worker has declared it."""

    def for_test(self, call_timeout: float) -> "ScheduledConsumer":
        copy = ScheduledConsumer(self.options.for_test(), self._handler, self._timeout, self._name, self._fields)
        copy._is_test = True
        return copy

    def _is_owner(self, session: Session) -> bool:
        rule = session.transport.map.rule(self.options.queue)
        return session.route.shard == rule.shard(routing_key(self._name, "Default"))

    async def prepare(self, session: Session, registered: Json) -> None:
        if self._is_owner(session):
            await self._declare(session)

    def tasks(self, session: Session) -> list[Coroutine[Any, Any, None]]:
        return [session.until_stopped(self._watch(session))] if self._is_owner(session) and not self._is_test else []

    async def _watch(self, session: Session) -> None:
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            try:
                self._seen = await session.request("GET", self._schedule_path)
            except Rejected as error:
                if error.code == "schedule_not_found" and self._seen:
                    await self._replace(session, self._seen)

    async def _queue_creation(self, session: Session) -> str | None:
        try:
            queue = await session.request("GET", f"/api/v1/resources/queues/{segment(self.options.queue)}")
        except Rejected:
            return None
        return str(queue["createdAt"])

    async def _replace(self, session: Session, lost: Json) -> None:
        """Declares a schedule again that went with its queue. One that was deleted alone stays deleted.

        It is declared as paused, because an operator may have paused or deleted it since the worker last read it.
        """
        created = await self._queue_creation(session)
        # Another worker may have declared the lost schedule in a newer queue.
        is_new_queue = not created or (created != self._created and seconds_between(lost["createdAt"], created) > 0)
        if not is_new_queue:
            log.warning("%s was deleted, and does not run until a worker starts and declares it", self._label)
            self._seen = None
            return
        # A new schedule runs until it is paused, so it gets its real times only afterwards.
        dormant = {name: value for name, value in self._fields.items() if name not in ("cron", "timezone")}
        try:
            await session.request("PUT", self._schedule_path, dormant | {"everySeconds": LONGEST_INTERVAL_SECONDS})
            await session.request("POST", f"{self._schedule_path}/pause")
            await self._declare(session)
        except (ConfigurationError, Rejected) as error:
            session.transport.warn_once(f"{error}; it was deleted with its queue, and the worker keeps trying")
        else:
            log.error(
                "%s was deleted with its queue, and has been declared again as paused, in case it was meant to stop; "
                "it does not run until you use `combctl schedules resume %r %r`",
                *(self._label, self.options.queue, self._name),
            )

    async def _declare(self, session: Session) -> None:
        # A test only validates the schedule, so that its outcome does not depend on the time of day.
        path = self._schedule_path + ("?dryRun=true" if self._is_test else "")
        try:
            schedule = await session.request("PUT", path, self._fields)
        except Rejected as error:
            raise ConfigurationError(f"cannot declare {self._label}: {error}") from None
        for warning in schedule.get("warnings", []):
            session.transport.warn_once(f"{self._label}: {warning}")
        if self._is_test:
            return
        self._seen, self._created = schedule, await self._queue_creation(session)
        if schedule["paused"]:
            log.warning("%s is paused; `combctl schedules resume` resumes it", self._label)
        else:
            log.info("%s runs next at %s", self._label, ", ".join(schedule["nextRuns"]))
