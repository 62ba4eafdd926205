"""Resolves unknown outcomes with an effect's lookup function, and looks for double effects after repeated attempts."""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass

from ._calls import Call, takes_message
from ._contract import Terms
from ._ledger import Ledger
from ._messages import MAX_BACKOFF_SECONDS, Json, Message, ResultId, seconds_between
from ._subscription import Options, Session, log_rejected_steps
from ._transport import log

Found = ResultId | Sequence[ResultId] | None
Lookup = Callable[[str], Awaitable[Found] | Found] | Callable[[str, Message], Awaitable[Found] | Found]

INVALID_RESULT = "invalid_result"
# With these reasons the effect may exist although the provider does not know the key.
OPERATOR_REASONS = (INVALID_RESULT, "ack_without_evidence", "evidence_expired", "provider_window_expired")
# Another worker or an operator decided first.
LOST_RACE = (
    "not_unknown",
    "stale_attempt",
    "stale_fence",
    "attempt_open",
    "effect_exists",
    "terminal",
    "lookup_claimed",
    "too_early",
)
BUSY_SECONDS, IDLE_SECONDS = 1, 5
RECHECK_SECONDS = 900
# A restore can hold thousands of operations, so one warning in this time stands for all.
HELD_WARNING_SECONDS = 300
MAX_RESULTS = 32


def _may_be_running(operation: Json) -> bool:
    return "callBefore" in operation.get("attempt", {})


def _needs_operator(operation: Json) -> bool:
    """Whether an empty lookup is not enough to allow another attempt."""
    if "attempt" not in operation or operation["anomalies"] or operation.get("held"):
        return True
    return bool(operation.get("reason", "").startswith(OPERATOR_REASONS))


@dataclass
class _Schedule:
    """The lookups of one operation."""

    due: float
    delay: int = 0


class Reconciler:
    def __init__(
        self,
        session: Session,
        options: Options,
        terms: Terms,
        ledger: Ledger,
        lookup: Lookup,
        decoded: Callable[[Message], Message],
    ) -> None:
        self._decoded, self._takes_message = decoded, takes_message(lookup)
        self._session, self._options, self._terms, self._ledger, self._lookup = session, options, terms, ledger, lookup
        self._owner: str = terms.contract["indeterminate"]["owner"]
        self._resolving = 0
        self._next_held_warning = 0.0
        self.wake = asyncio.Event()

    async def resolve_unknown(self) -> None:
        await self._watch({"state": "effect_indeterminate"}, self.wake)

    async def recheck_repeated(self) -> None:
        await self._watch({"awaiting": "recheck"}, asyncio.Event())

    async def _watch(self, query: dict[str, str], wake: asyncio.Event) -> None:
        # An operation's schedule restarts when callBefore passes, and when it is released.
        schedules: dict[tuple[str, int, bool, bool], _Schedule] = {}
        while True:
            wake.clear()
            previous, schedules, cursor = schedules, {}, dict[str, str]()
            while True:
                page = await self._ledger.page(**query, **cursor)
                due, now = [], time.monotonic()
                for operation in page["operations"]:
                    key = (operation["id"], operation["fence"], _may_be_running(operation), bool(operation.get("held")))
                    schedule = schedules[key] = previous.get(key) or _Schedule(now)
                    if schedule.due <= now:
                        schedule.delay = min(max(1, 2 * schedule.delay), MAX_BACKOFF_SECONDS)
                        schedule.due = now + schedule.delay
                        due.append((operation, schedule))
                shared = iter(due)
                await asyncio.gather(*(self._resolve_all(shared) for _ in due[: self._options.concurrency]))
                if page["operations"]:
                    await asyncio.sleep(0.1)  # limits the load of a long list on the daemon
                if not page["next"]:
                    break
                cursor = {"after": page["next"]}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BUSY_SECONDS if schedules else IDLE_SECONDS):
                    await wake.wait()

    async def _resolve_all(self, due: Iterator[tuple[Json, _Schedule]]) -> None:
        for operation, schedule in due:
            self._resolving += 1
            await self._resolve(operation, schedule)
            self._resolving -= 1

    async def _claim(self, operation: Json, seconds: int, **fields: object) -> Json | None:
        """Keeps other workers from looking up the operation. Returns its record, or None if another worker has it."""
        step = self._ledger.lookup_step(operation, seconds, self._terms.attempt_seconds) | fields
        (result,) = await self._session.steps([step])
        if not result["success"] and result["code"] not in LOST_RACE:
            log_rejected_steps([step], [result])
        return result["operation"] if result["success"] else None

    async def _resolve(self, operation: Json, schedule: _Schedule) -> None:
        seconds = math.ceil(self._terms.timeout) + 2
        if not (claimed := await self._claim(operation, seconds)):
            return
        operation = claimed
        # Absence counts only if the lookup starts after callBefore.
        is_early = _may_be_running(operation)
        found = await self.look(operation)
        if found:
            await self.record(operation, found)
        if operation["state"] != "effect_indeterminate":
            age = seconds_between(operation["effectAt"], operation["lookupUntil"]) - seconds
            if found is not None and not is_early and age >= RECHECK_SECONDS:
                await self._claim(operation, 1, finished=True)
                return
        elif found or (found is not None and not is_early and await self._conclude_absent(operation)):
            return
        await self._claim(operation, schedule.delay)  # all workers share the backoff

    async def look(self, operation: Json, delivered: Message | None = None) -> list[Json] | None:
        """The evidence that the lookup finds, or None if it fails."""
        message, arguments = delivered, [operation["providerKey"]]
        try:
            message = message or await self._ledger.message(operation)
            if self._takes_message:
                if not message:
                    raise LookupError("the lookup takes the message, which is no longer retained; reconcile manually")
                arguments.append(self._decoded(message))
            handle = Call._of(message, self._terms.timeout, "lookup")
            handle.attempt = 1
            found = await self._session.runner.call(handle, self._lookup, *arguments)
            handle.check()
            if handle._was_cancelled:
                raise RuntimeError(
                    "the lookup returned after its own task was cancelled, so the provider may not have responded; "
                    "raise an exception in that case, or else call `uncancel()` on the task"
                )
            results = [] if found is None else found if isinstance(found, list | tuple) else [found]
            return [self._terms.evidence(result) for result in results[:MAX_RESULTS]]
        except Exception as error:
            event = f"the lookup failed for operation {operation['id']}, and will be repeated"
            self._session.log_failure(event, message or repr(self._options.queue), error, operation.get("attempts"))
            return None

    async def record(self, operation: Json, found: list[Json]) -> Json:
        """Records the results that the ledger lacks, and returns the operation."""
        is_open = operation["state"] in ("effect_indeterminate", "reserved", "pending_effect")
        if not (is_open or operation.get("failureStepDue")):
            known = [each.get("resultId") for each in (operation.get("evidence", {}), *operation.get("anomalies", []))]
            found = [evidence for evidence in found if evidence["resultId"] not in known]
        if not found:
            return operation
        step = {"operationId": operation["id"], "reconciler": self._owner or "lookup"}
        steps = [self._ledger.marked(step | {"step": "found"} | evidence) for evidence in found]
        results = await self._session.steps(steps)
        log_rejected_steps(steps, results)
        operation = results[-1].get("operation") or operation
        if operation.get("verdict") == "double_effect":
            log.error("operation %s: double effect; compensate it, and raise grace", operation["id"])
        elif results[-1]["success"]:
            log.info("operation %s: reconciled as happened", operation["id"])
        return operation

    async def _conclude_absent(self, operation: Json) -> bool:
        is_held = operation.get("held")
        if not _needs_operator(operation):
            step = {
                "operationId": operation["id"],
                "step": "reconcile",
                "outcome": "did_not_happen",
                "reconciler": self._owner or "lookup",
                "reason": self._terms.reason("the lookup found no result"),
                "attemptId": operation["attempt"]["id"],
                "fence": operation["fence"],
                "lookupId": self._ledger.lookup_id,
            }
            (result,) = await self._session.steps([step])
            if result["success"]:
                log.info("operation %s: reconciled as did_not_happen", operation["id"])
                return True
            if result["code"] in LOST_RACE:
                return False
            if not (is_held := result["code"] == "held_after_restore"):
                log_rejected_steps([step], [result])
        if not is_held:
            log.warning("operation %s: not found, but it may have happened; reconcile it manually", operation["id"])
        elif time.monotonic() >= self._next_held_warning:
            self._next_held_warning = time.monotonic() + HELD_WARNING_SECONDS
            log.warning(
                "the group %r in %r has operations that are held after a restore and that the lookup does not find, "
                "such as %s; terminate those that must not run, then run `combctl contracts release`",
                self._options.group,
                self._options.queue,
                operation["id"],
            )
        return False

    def can_resolve(self, operation: Json) -> bool:
        """An outcome that needs an operator can still be confirmed, so it waits for one lookup."""
        return self._resolving > 0 or "lookupUntil" not in operation or not _needs_operator(operation)
