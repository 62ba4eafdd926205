"""Moves rows from the table to the daemon, once each.

A batch is pushed in one transaction with its receipt: a key-value entry that lists its rows. The transaction requires
the version of the previous receipt, whose rows were deleted before the batch was read. So the only published rows in
the table are those of the current receipt, and a batch that another relay has overtaken rolls back.
"""

import contextlib
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from .._delays import key_prefix, warn_if_elsewhere
from .._errors import Rejected, Unavailable
from .._messages import Json
from .._shards import Route, ShardMap
from .._transport import Transport, log, segment
from .._versions import OutdatedDaemon
from . import _timers
from ._laggards import Laggards, matches
from ._sql import SET_ASIDE
from ._table import Row, Table, UnusableTable

MAX_RETRY_SECONDS = 30
PAUSE_SECONDS = 1
# Limits the timer keys that one transaction cancels, so that it fits a daemon with small files.
PAGE_BYTES = 1 << 15
NEVER_SECONDS = 50 * 365 * 24 * 3600
# The `error` of a row that was not sent because it needs a new partition: with the rest of its partition, or alone.
NO_PARTITION = "quota_exceeded: the row needs a new partition, and the policy of its queue is at quotas.partitions"
NO_PARTITION_MARKS = (NO_PARTITION, f"{SET_ASIDE}: {NO_PARTITION}")
# How long a queue is assumed to stay at `quotas.partitions`.
QUOTA_SECONDS = 5
# What decoding and encoding raise for a row that was edited by hand.
_INVALID_ROW = (ValueError, TypeError, RecursionError, OverflowError)


class Overtaken(Exception):
    """The receipt has changed since the batch was read."""


class Stalled(Unavailable):
    """The relay has stopped waiting for a request, which may still be committed."""


class QueueRejected(Exception):
    """At least one queue of the batch rejects rows, and halving the batch would be a slow way to find them all."""

    def __init__(self, lacks_partitions: bool) -> None:
        self.lacks_partitions = lacks_partitions


class Pauses:
    """Queues that are left alone for a moment, so that a full one is not tried once for each of its partitions."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def add(self, queue: str, seconds: float = PAUSE_SECONDS) -> None:
        self._until[queue] = time.monotonic() + seconds

    def current(self) -> list[str]:
        self._until = {queue: end for queue, end in self._until.items() if end > time.monotonic()}
        return list(self._until)


def _concerns_only_the_row(error: Exception) -> bool:
    """Whether the daemon may accept other rows for the same queue."""
    if not isinstance(error, Rejected):
        return isinstance(error, _INVALID_ROW)
    if error.status in (200, 400, 409, 413, 422) or error.code in ("timers_quota_exceeded", "timer_horizon_exceeded"):
        return True
    return error._never_fits or error._quota == "partitions"


def _reason(error: Exception) -> str:
    return f"invalid JSON in the row: {error}" if isinstance(error, _INVALID_ROW) else str(error)


def _rejected_together(rows: list[Row], error: Exception) -> list[Row]:
    """The new rows that are marked at once, because finding each by halving would hold up the ordinary rows.

    Only the first row of an id qualifies: a marked row is retried before the rows that it blocks.
    """
    if not (isinstance(error, Rejected) and error.code == "timers_quota_exceeded"):
        return []
    firsts = {row.identity: row for row in reversed(rows) if row.is_timer}.values()
    return [row for row in firsts if row.payload and not (row.cancelled or row.rejections)]


def _until_reuse(rows: list[Row]) -> list[Row]:
    """Ends a batch before a row whose id an earlier row cancels. Until then, that id is a duplicate."""
    cancelled = set[tuple[str, str]]()
    for index, row in enumerate(rows):
        if row.is_timer and not row.payload:
            cancelled.add((row.queue, row.transaction_id))
        elif not row.is_timer and (row.queue, row.transaction_id) in cancelled:
            return rows[:index]
    return rows


def _comparable(rows: list[Row]) -> list[Row]:
    """Leaves a delayed row for a later batch if an earlier row of this one cancels its id or gives it other data."""
    kept, payloads, waiting = [], dict[tuple[str, str], set[tuple[str | None, str]]](), set[tuple[str, str]]()
    for row in rows:
        earlier = payloads.setdefault(name := (row.queue, row.transaction_id), set())
        if name in waiting and not row.is_timer:
            break
        others = (payload != row.payload for target, payload in earlier if target in (row.target, None))
        if name in waiting or (row.is_timer and row.payload and not row.cancelled and any(others)):
            waiting.add(name)
            continue
        kept.append(row)
        if not row.cancelled:
            earlier.add((row.target, row.payload))
    return kept


def _without_repeats(checked: list[tuple[Row, Json]]) -> list[Row]:
    """Leaves the rows for a later batch that the daemon would wrongly merge with an earlier row of this one.

    In a queue that deduplicates, such a row is compared with the stored message later. It is not published, so other
    rows may pass it. In any other queue it is published, so the batch ends before it.
    """
    rows, firsts = [], dict[object, Row]()
    for row, verdict in checked:
        first = firsts.setdefault(row.identity, row)
        if first is not row and not verdict.get("deduplicates"):
            break
        if first.payload == row.payload:
            rows.append(row)
    return rows


class Publisher:
    """Publishes to one shard, which has a receipt of its own."""

    def __init__(
        self,
        table: Table,
        transport: Transport,
        namespace: str,
        plan: ShardMap,
        shard: int,
        wait_for: Callable[[int, Coroutine[Any, Any, Any]], Awaitable[Any]],
        laggards: Laggards,
    ) -> None:
        self._table, self._transport, self._namespace, self._wait_for = table, transport, namespace, wait_for
        self._plan, self._shard, self._key, self._laggards = plan, shard, "", laggards
        self.version: int | None = None
        """The version of a receipt whose rows are deleted, or 0 before the first. None if it has to be read."""
        self.pauses = Pauses()
        """The queues that take no new rows."""
        self.without_partitions = Pauses()
        """The queues that are at `quotas.partitions`."""
        self.applied: set[int] = set()
        """The rows with `stays` that the latest `publish` has applied."""

    async def _request(self, method: str, path: str, body: object = None, rows: Sequence[Row] = ()) -> Any:
        route = Route(self._shard, self._plan, {row.queue for row in rows})
        request = self._transport.request(method, f"/api/v1/{path}", body, retry_for=0, route=route)
        return await self._wait_for(self._shard, request)

    async def _receipt(self) -> tuple[int, list[tuple[int, str]]]:
        entry = await self._request("GET", f"kv/{self._namespace}/{segment(self._key)}")
        return (entry["version"], entry["value"]["rows"]) if entry["found"] else (0, [])

    async def recover(self, tests_writes: bool) -> None:
        self._key = await self._table.identity()
        if self._shard or self._plan.rule(self._namespace).shards[0]:
            self._key = f"comb-shard-{self._shard}:{self._key}"
        version, published = await self._receipt()
        await self._table.delete(published)
        self.version = version
        if tests_writes:
            await self._commit([], [])

    async def publish(self, rows: list[Row], pauses: Pauses, *, may_defer: bool) -> bool:
        """Returns false if the rows failed, and fewer might succeed.

        If a queue rejects its rows, the batch is sent in parts of whole queues, which shrink after a rejection and grow
        after a success. So each such queue costs about one request, and its rows stay in the table for a later batch.
        With `may_defer`, a full or forbidden queue becomes a laggard. Without it, the caller halves the batch.
        """
        self.applied.clear()
        if rows[0].error is not None:  # a retry, which has one row
            return await self._publish(rows, pauses, lambda error: None)
        by_queue, known = dict[str, list[Row]](), set(self.without_partitions.current())
        for row in await self._hold_new_partitions(rows, known):
            by_queue.setdefault(row.pause_key, []).append(row)
        keys, count = list(by_queue), len(by_queue)

        def check(error: Rejected) -> None:
            if error._quota == "partitions":
                if error._is_used_up and any(key[0] == "o" and key not in known for key in keys[:count]):
                    raise QueueRejected(lacks_partitions=True)
            elif may_defer and error.code in ("backlog_full", "quota_exceeded", "forbidden", "encryption_key_missing"):
                raise QueueRejected(lacks_partitions=False)

        while count := min(count, len(keys)):
            try:
                if not await self._publish(sorted(row for key in keys[:count] for row in by_queue[key]), pauses, check):
                    return False
                keys, count = keys[count:], 2 * count
            except QueueRejected as rejected:
                if count > 1:
                    count //= 2
                elif rejected.lacks_partitions:
                    self.without_partitions.add(keys.pop(0), QUOTA_SECONDS)
                else:
                    self._laggards.add(keys.pop(0))
        return True

    async def _hold_new_partitions(self, rows: list[Row], queues: set[str]) -> list[Row]:
        """Marks the rows that need a new partition in one of these queues, and returns those of other partitions."""
        if not (firsts := {(row.queue, row.partition): row for row in reversed(rows) if row.pause_key in queues}):
            return rows
        entries = [{"queue": queue, "partition": partition, "timestamp": 0} for queue, partition in firsts]
        try:
            found = (await self._request("POST", "fetch/offsets", {"entries": entries}, rows))["entries"]
        except Rejected:  # halving finds the rows instead
            return rows
        new = {
            place: row for (place, row), each in zip(firsts.items(), found, strict=True) if not each["highWatermark"]
        }
        # A marked row is retried before those that it blocks, so only the first of an ordered partition is marked.
        ordered = {place: row for place, row in new.items() if await self._keeps_order(row)}
        held = [row for row in rows if (row.queue, row.partition) in new]
        alone = [row for row in held if (row.queue, row.partition) not in ordered]
        for marked, error in zip((list(ordered.values()), alone), NO_PARTITION_MARKS, strict=True):
            if marked:
                await self._table.reject(marked, error, 1)
        for row in new.values():
            self._laggards.add(row.pause_key)
        if held:
            log.error(
                "%d rows of %s, such as row %d for %r, need new partitions beyond quotas.partitions; they are retried "
                "until you raise the quota or delete them",
                *(len(held), self._table.name, held[0].id, held[0].queue),
            )
        return [row for row in rows if (row.queue, row.partition) not in new]

    async def _publish(self, rows: list[Row], pauses: Pauses, check: Callable[[Rejected], None]) -> bool:
        """`check` sees a rejection first, and may raise."""
        try:
            rows = await self._settle_delayed(await self._table.mark_cancelled(rows))
            identities = [row.identity for row in rows if not row.is_timer]
            if len(set(identities)) < len(identities):
                rows = await self._settle_duplicates(rows)
            try:
                await self._push(rows)
            except Rejected as error:
                if error.code != "duplicate":
                    raise
                await self._push(await self._settle_duplicates(rows))
        except (OutdatedDaemon, Stalled, UnusableTable):
            raise
        except (Rejected, Unavailable, *_INVALID_ROW) as error:
            if isinstance(error, Rejected):
                check(error)
            # The daemon checks the pushes first, so a stale or resent batch can fail in any way.
            if (await self._receipt())[0] != self.version:
                raise Overtaken from None
            if delayed := _rejected_together(rows, error):
                await self._commit([], [])
                await self._table.reject(delayed, _reason(error), 1)
                message = "%d delayed rows of %s were rejected, and block no ordinary row: %r; they are retried"
                log.error(message, len(delayed), self._table.name, _reason(error))
                return True
            if len(rows) == 1:
                await self._settle(rows[0], error, pauses)
            return False
        return True

    async def _push(self, rows: list[Row]) -> None:
        if not rows:
            return
        try:
            await self._commit(rows, rows)
        except Rejected as error:
            if len(rows) == 1 and error.code == "ambiguous":
                await self._cancel_each(rows[0])
                return
            if not (len(rows) == 1 and error.code == "bad_headers" and rows[0].trace_context):
                raise
            # Tracing must not block a message that is valid without it.
            await self._commit([rows[0]._replace(trace_context=None)], rows)

    async def _cancel_each(self, row: Row) -> None:
        """Names each partition that has the row's id pending, as the daemon requires if there are several.

        The application has already committed, so it cannot be asked. The row stays until its last page.
        """
        prefix = key_prefix(row.transaction_id)
        limit = 1 + PAGE_BYTES // (len(prefix) + 256)
        page = await self._request("GET", f"timers/{segment(row.queue)}?limit={limit}&prefix={prefix}")
        operations = ({"op": "withdraw", "partition": timer["partition"]} for timer in page["rows"])
        named = [row._replace(**_timers.columns(row.transaction_id, each)) for each in operations]
        await self._commit(named, [] if page["nextAfter"] else [row])

    async def _check(self, items: list[Json], rows: Sequence[Row] = ()) -> list[Json]:
        """Asks the daemon what it would do with these messages."""
        return list(await self._request("POST", "push/check", {"items": items}, rows))

    async def _settle_duplicates(self, rows: list[Row]) -> list[Row]:
        """Deletes the duplicates, sets those with different data aside, and returns the rows to publish now."""
        rows = _until_reuse(rows)
        rows, timers = [row for row in rows if not row.is_timer], [row for row in rows if row.is_timer]
        items = [row._replace(trace_context=None).item() for row in rows]
        checked = list(zip(rows, await self._check(items, rows) if rows else [], strict=True))
        differs = {row: verdict.get("payloadDiffers") for row, verdict in checked if verdict.get("duplicate")}
        if differs:
            deleted = [row for row in differs if not differs[row]]
            await self._commit([], deleted)
            if deleted:
                log.info(
                    "deleted rows of %s whose queues already have their transaction ids: %r",
                    *(self._table.name, [(row.queue, row.transaction_id) for row in deleted]),
                )
        for row in filter(differs.get, differs):
            await self._keep_differing(row)
        return _without_repeats([(row, verdict) for row, verdict in checked if row not in differs]) + timers

    async def _settle_delayed(self, rows: list[Row]) -> list[Row]:
        """Sets the delayed rows aside whose ids are known with other data. The daemon would accept and drop them."""
        rows = _comparable(rows)
        if not (delayed := [row for row in rows if row.is_timer and row.payload and not row.cancelled]):
            return rows
        items = [row._replace(partition=row.target or "", headers=None, trace_context=None).item() for row in delayed]
        try:
            verdicts = await self._check(items, delayed)
        except Rejected as error:
            if not _concerns_only_the_row(error):
                raise
            return rows  # the transaction names the cause
        differing = [row for row, verdict in zip(delayed, verdicts, strict=True) if verdict.get("payloadDiffers")]
        if differing:
            await self._commit([], [])  # raises if another relay has published since the batch was read
        for row in differing:
            await self._keep_differing(row)
        return [row for row in rows if row not in differing]

    async def _keep_differing(self, row: Row) -> None:
        # A retry would publish the row as soon as the deduplication window has ended.
        reason = f"{row.queue!r} already has the transaction id {row.transaction_id!r} with different data"
        await self._table.reject([row], f"{SET_ASIDE}: payload_differs: {reason}", NEVER_SECONDS)
        log.error(
            "row %d of %s is not published (payload_differs): %s; delete the row, or give it another "
            "transaction_id and set retry_at to NULL",
            *(row.id, self._table.name, reason),
        )

    async def _keeps_order(self, row: Row) -> bool:
        """Whether later rows of its partition must wait for it. In doubt they do, until its next retry."""
        if self._plan.rule(row.queue).routes_by_id(row.partition):
            return False
        if row.partition == "Default":
            with contextlib.suppress(Rejected):
                return bool((await self._check([{"queue": row.queue, "payload": 0}]))[0]["keepsOrder"])
        return True

    async def _settle(self, row: Row, error: Exception, pauses: Pauses) -> None:
        """Handles a row that failed on its own."""
        # This raises if the cause is not the row. Otherwise it fences a request that is still in flight.
        await self._commit([], [])
        reason = _reason(error)
        seconds = MAX_RETRY_SECONDS if row.rejections > 4 else 2**row.rejections
        if row.error in NO_PARTITION_MARKS and isinstance(error, Rejected) and error._quota == "partitions":
            # It keeps its mark, by which such rows are released together.
            await self._table.reject([row], row.error, seconds)
            return
        if not _concerns_only_the_row(error):
            pauses.add(row.pause_key)
            seconds = PAUSE_SECONDS
        blocks = await self._keeps_order(row)
        await self._table.reject([row], reason if blocks else f"{SET_ASIDE}: {reason}", seconds)
        blocked = f"the partition {row.partition!r}" if blocks else "no other row"
        if row.is_timer:
            blocked = f"the delayed message {row.transaction_id!r}"
        log.error(
            "row %d of %s was rejected, and blocks %s of %r: %r; it is retried until you remove the cause, or correct "
            "or delete the row",
            *(row.id, self._table.name, blocked, row.queue, reason),
        )
        if not row.rejections:
            await self._add_laggards(row, error)

    async def _add_laggards(self, row: Row, error: Exception) -> None:
        """A quota concerns all queues of its policy, so they need not be found one by one."""
        policy = error._policy if isinstance(error, Rejected) else ""
        is_known = row.pause_key in self._laggards.current()
        self._laggards.add(row.pause_key, at_once=bool(policy) or not _concerns_only_the_row(error))
        if policy and not is_known:
            with contextlib.suppress(Rejected):  # the token may not cover the whole policy
                patterns = (await self._request("GET", f"policies/{segment(policy)}"))["queues"]
                for queue in await self._table.queues():
                    if any(matches(pattern, queue) for pattern in patterns):
                        self._laggards.add(row.pause_key[0] + queue)

    async def _commit(self, pushed: Sequence[Row], finished: Sequence[Row]) -> None:
        """Stores `pushed` together with a receipt for `finished`, and then deletes those."""
        keys = [(row.id, row.token) for row in finished if not row.stays]
        receipt = {"op": "put", "ns": self._namespace, "key": self._key, "value": {"rows": keys}, "forever": True}
        items = [row.item() for row in pushed if not row.is_timer]
        timers = [row.timer() for row in pushed if row.is_timer and not row.cancelled]
        body = {
            "operations": [{"type": "push", "items": items}] if items else [],
            "kv": [receipt | {"expect": self.version, "required": True}],
            "timers": timers,
            **({"shardLocal": True} if self._plan.version else {}),
        }
        response = await self._request("POST", "transaction", body, pushed)
        if not response["success"]:
            if response["reason"] == "kv_precondition":
                raise Overtaken
            raise Rejected(200, response["reason"], response["error"])
        self._laggards.remove(row.pause_key for row in pushed)
        self.applied.update(row.id for row in finished if row.stays)
        await self._table.delete(keys)
        stored, *results = response["results"][-1 - len(timers) :]
        self.version = stored["version"]
        for timer, result in zip(timers, results, strict=True):
            is_missed = timer["op"] == "withdraw" and "partition" in timer and result["status"] != "cancelled"
            if is_missed and not await warn_if_elsewhere(self._transport, timer["queue"], timer["txn"], self._shard):
                break
