"""A consumer that declares a recurring schedule for its queue."""

import contextlib
from collections.abc import Mapping
from datetime import timedelta, tzinfo
from typing import Any
from urllib.parse import urlencode

from ._consumer import Consumer, Handler
from ._errors import ConfigurationError, Rejected
from ._messages import Json, Push
from ._shards import routing_key
from ._subscription import Options, Session
from ._transport import encode, log, segment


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
    def __init__(
        self, options: Options, handler: Handler, timeout: float | None, name: str | None, fields: Json
    ) -> None:
        super().__init__(options, handler, timeout)
        name = options.queue.replace("/", "-") if name is None else name
        self._name, self._fields = name, fields
        self._schedule_path = f"/api/v1/schedules/{segment(options.queue)}/{segment(name)}"
        self._label, self._is_test = f"the schedule {name!r} of {options.queue!r}", False

    def for_test(self, call_timeout: float) -> "ScheduledConsumer":
        copy = ScheduledConsumer(self.options.for_test(), self._handler, self._timeout, self._name, self._fields)
        copy._is_test = True
        return copy

    async def prepare(self, session: Session) -> None:
        if session.route.shard != session.transport.map.rule(self.options.queue).shard(
            routing_key(self._name, "Default")
        ):
            return
        # A test only validates the schedule, so that its outcome does not depend on the time of day.
        path = self._schedule_path + ("?dryRun=true" if self._is_test else "")
        try:
            schedule = await session.request("PUT", path, self._fields)
        except Rejected as error:
            cause = "the daemon does not support schedules; upgrade it" if error.code == "no_such_route" else error
            raise ConfigurationError(f"cannot declare {self._label}: {cause}") from None
        if self._is_test:
            return
        for warning in schedule.get("warnings", []):
            log.warning("%s: %s", self._label, warning)
        if schedule["paused"]:
            log.warning("%s is paused; `combctl schedules resume` resumes it", self._label)
        else:
            log.info("%s runs next at %s", self._label, ", ".join(schedule["nextRuns"]))
        with contextlib.suppress(Rejected):
            listed = await session.request("GET", f"/api/v1/schedules?{urlencode({'queue': self.options.queue})}")
            if others := [each["name"] for each in listed["schedules"] if each["name"] != self._name]:
                text = "the handler of %s also runs for %r; if they are obsolete, use `combctl schedules delete`"
                log.warning(text, self._label, others)
