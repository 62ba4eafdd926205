"""Resolves unknown outcomes with an effect's lookup function, including those left by other workers."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime
from urllib.parse import urlencode
from uuid import UUID

from ._calls import call
from ._contract import Terms
from ._errors import ConfigurationError
from ._messages import Json
from ._subscription import MAX_BACKOFF_SECONDS, Options, Session
from ._transport import log

ResultId = str | int | UUID
Lookup = Callable[[str], Awaitable[ResultId | None]]

INVALID_RESULT = "invalid_result"
# With these reasons the effect may exist although the provider does not know the key.
OPERATOR_REASONS = (INVALID_RESULT, "ack_without_evidence", "evidence_expired", "restored")
# Another worker or an operator decided first.
LOST_RACE = ("not_unknown", "stale_attempt", "stale_fence", "attempt_open", "effect_exists", "terminal")
BUSY_SECONDS, IDLE_SECONDS = 1, 5


def _may_be_running(operation: Json) -> bool:
    return "callBefore" in operation.get("attempt", {})


class Reconciler:
    def __init__(self, session: Session, options: Options, terms: Terms, lookup: Lookup) -> None:
        self._session, self._options, self._terms, self._lookup = session, options, terms, lookup
        self._owner: str = terms.contract["indeterminate"]["owner"]
        self.wake = asyncio.Event()

    async def check_permission(self) -> None:
        if not self._session.transport.has_token:
            return
        me = await self._session.request("GET", "/auth/me")
        is_owner = me["standalone"] or self._owner in ("", me["subject"], *me["owners"])
        if not (me["reconcile"] and is_owner):
            flags = f"--reconcile --owner {self._owner!r}" if self._owner else "--reconcile"
            raise ConfigurationError(f"a lookup needs a token that may reconcile; use `combctl token {flags}`")

    async def run(self) -> None:
        # The time of each operation's next lookup and the delay after it. Both restart when callBefore passes.
        schedule: dict[tuple[str, int, bool], tuple[float, float]] = {}
        query = {"queue": self._options.queue, "group": self._options.group, "state": "effect_indeterminate"}
        while True:
            self.wake.clear()
            previous, schedule, cursor = schedule, {}, dict[str, str]()
            while True:
                page = await self._session.request("GET", f"/api/v1/operations?{urlencode(query | cursor)}")
                due, now = [], time.monotonic()
                for operation in page["operations"]:
                    key = (operation["id"], operation["fence"], _may_be_running(operation))
                    at, delay = schedule[key] = previous.get(key, (now, 1))
                    if at <= now:
                        schedule[key] = (now + delay, min(2 * delay, MAX_BACKOFF_SECONDS))
                        due.append(operation)
                shared = iter(due)
                await asyncio.gather(*(self._resolve_all(shared) for _ in due[: self._options.concurrency]))
                if page["operations"]:
                    await asyncio.sleep(0.1)  # limits the load of a long list on the daemon
                if not page["next"]:
                    break
                cursor = {"after": page["next"]}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BUSY_SECONDS if schedule else IDLE_SECONDS):
                    await self.wake.wait()

    async def _resolve_all(self, operations: Iterator[Json]) -> None:
        for operation in operations:
            if decision := await self._decide(operation):
                step = {
                    "operationId": operation["id"],
                    "step": "reconcile",
                    "reconciler": self._owner or "lookup",
                    "attemptId": operation.get("attempt", {}).get("id"),
                    "fence": operation["fence"],
                }
                (result,) = await self._session.steps([step | decision])
                if result["success"]:
                    log.info("operation %s: reconciled as %s", operation["id"], decision["outcome"])
                elif "resultId" in decision or result["code"] not in LOST_RACE:
                    log.warning("operation %s: reconcile was rejected: %s", operation["id"], result["error"])

    async def _decide(self, operation: Json) -> Json | None:
        try:
            result = await call(self._session.stopping, self._terms.timeout, self._lookup, operation["providerKey"])
            if result == 0:
                raise ValueError(f"the lookup returned {result!r}; return None for no result, or the id as a string")
            if result is not None:
                return {"outcome": "happened", **self._terms.evidence(result)}
        except Exception:
            log.warning("operation %s: the lookup failed and will be repeated", operation["id"], exc_info=True)
            return None
        # `operation` was read before the lookup, so absence counts only if the lookup started after callBefore.
        if _may_be_running(operation):
            return None
        if self._needs_operator(operation):
            log.warning("operation %s: not found, but it may have happened; reconcile it manually", operation["id"])
            return None
        return {"outcome": "did_not_happen", "reason": self._terms.reason("the lookup found no result")}

    def _needs_operator(self, operation: Json) -> bool:
        if "attempt" not in operation or operation["anomalies"]:
            return True
        age = time.time() - datetime.fromisoformat(operation["attempt"]["openedAt"]).timestamp()
        key_expired = 0 < self._terms.contract["providerDedupSeconds"] < age
        return bool(key_expired or operation.get("reason", "").startswith(OPERATOR_REASONS))
