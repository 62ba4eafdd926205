"""Reads batches from the table, and gives each shard's rows to its publisher. Without shards there is one publisher.

SQL cannot tell a row's shard. So a row that cannot be published now is marked like a rejected one, which takes it and
its partition out of the following batches. The marks of an unavailable shard are removed together when it returns.
"""

import asyncio
import time
from collections.abc import Coroutine, Sequence
from typing import Any

from .._errors import CombError
from .._shards import MapChanged, ShardMap
from .._transport import Transport
from ._laggards import Laggards
from ._publisher import MAX_RETRY_SECONDS, NO_PARTITION_MARKS, PAUSE_SECONDS, Overtaken, Pauses, Publisher, Stalled
from ._sql import SET_ASIDE
from ._table import Row, RowsGone, Table

# While other rows are ready, they get this multiple of the time that a failed retry took.
READY_SHARE = 20
# The longest time that the other shards wait for a request to one.
STALL_SECONDS = 3
# After this many rows in a row have got their new partitions, the quota counts as raised, and the others go in batches.
RELEASE_AFTER = 32


def _marks(shard: int) -> list[str]:
    """The `error` of a row that waits for this shard: with the rest of its partition, or alone."""
    return [f"waiting for shard {shard}", f"{SET_ASIDE}: waiting for shard {shard}"]


def _owners(plan: ShardMap, row: Row) -> Sequence[int]:
    """Only a cancellation without a partition can have several."""
    rule, partition = plan.rule(row.queue), row.target
    return rule.shards if partition is None else [rule.owner(partition, row.transaction_id)]


def _independent(plan: ShardMap, rows: list[Row]) -> list[Row]:
    """Leaves the rows for a later batch that must see the outcome of an earlier row of this one."""
    chosen, firsts, closed = [], dict[object, Row](), set[object]()
    for row in rows:
        # Within one transaction, the daemon merges an immediate and a delayed message without comparing their data.
        if row.payload and firsts.setdefault((row.queue, row.target, row.transaction_id), row).is_timer != row.is_timer:
            break
        if row.is_timer:
            # A cancellation for several shards may be repeated on some, so no other row with its id goes with it.
            is_first = firsts.setdefault(row.identity, row) is row
            if len(_owners(plan, row)) > 1:
                closed.add(row.identity)
            if row.identity in closed and not is_first:
                continue
        chosen.append(row)
    return chosen


class Distributor:
    def __init__(self, table: Table, transport: Transport, namespace: str, batch: int) -> None:
        self._table, self._transport, self._namespace = table, transport, namespace
        self._batch, self._laggards = batch, Laggards()
        self._limits = {False: batch, True: batch}
        """The size of the next batch, by whether it includes the laggards."""
        self._plan: ShardMap | None = None
        self._publishers: dict[int, Publisher] = {}
        # Separate from those for new rows, so that neither can starve the other.
        self._paused_retries = Pauses()
        self._retry_at = 0.0
        self._admitted = 0
        """Consecutive successful retries of rows that waited for a new partition."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self.outages: dict[int, tuple[asyncio.Task[None], CombError]] = {}
        """The unavailable shards, with their recovery, which runs in the background, and the latest error."""
        self.overtaken = False
        """The last step found that another relay is active."""

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # it may never be awaited
        return task

    async def _wait_for(self, shard: int, request: Coroutine[Any, Any, Any]) -> Any:
        """A slow request is not cancelled, because it may be creating a queue. The receipt shows its outcome."""
        if len(self._publishers) == 1 or shard in self.outages:
            return await request
        if not (await asyncio.wait([task := self._spawn(request)], timeout=STALL_SECONDS))[0]:
            raise Stalled(f"no response within {STALL_SECONDS} s, so the rows for shard {shard} wait")
        return task.result()

    async def step(self, retried: set[int] | None = None) -> bool:
        """Publishes one batch and retries one rejected row. Returns false if there was neither.

        `retried` collects the ids of the retried rows, and a row that is in it does not count as work.
        """
        self.overtaken = False
        try:
            return await self._step(self._transport.map, set() if retried is None else retried)
        except BaseException as error:
            for publisher in self._publishers.values():
                publisher.version = None
            self.overtaken = isinstance(error, Overtaken)
            if isinstance(error, Overtaken | MapChanged | RowsGone):
                return True
            raise

    async def _step(self, plan: ShardMap, retried: set[int]) -> bool:
        if plan is not self._plan:
            shards = plan.in_use()
            await self.close()
            self._plan, self.outages = plan, {}
            self._publishers = {
                n: Publisher(self._table, self._transport, self._namespace, plan, n, self._wait_for, self._laggards)
                for n in shards
            }
        # Every receipt is recovered before the rows are read.
        for shard in self._publishers:
            if shard not in self.outages or self.outages[shard][0].done():
                await self._recover(shard)
        was_ready = await self._publish_ready(plan, with_laggards=False) is not None
        if (started := time.monotonic()) < self._retry_at and was_ready:
            return True
        lagging = await self._publish_ready(plan, with_laggards=True) if self._laggards.current() else None
        waiting = [mark for shard in self.outages for mark in _marks(shard)]
        due = await self._table.due(self._paused_retries.current(), waiting)
        if due and (marks := next((each for each in map(_marks, self._publishers) if due[0].error in each), None)):
            await self._table.release(marks)  # those of another relay, or of an earlier run
            return True
        is_retried = bool(due) and await self._publish(plan, due, self._paused_retries)
        if due and due[0].error in NO_PARTITION_MARKS:
            await self._count_admission(is_retried)
        if lagging is False or not (lagging or is_retried):
            self._retry_at = started + min(READY_SHARE * (time.monotonic() - started), MAX_RETRY_SECONDS)
        is_new = any(row.id not in retried for row in due)
        retried.update(row.id for row in due)
        return was_ready or lagging is not None or is_retried or is_new

    async def _count_admission(self, is_admitted: bool) -> None:
        self._admitted = self._admitted + 1 if is_admitted else 0
        if self._admitted == RELEASE_AFTER:
            self._admitted = 0
            for publisher in self._publishers.values():
                publisher.without_partitions = Pauses()
            await self._table.release(NO_PARTITION_MARKS)

    async def _publish_ready(self, plan: ShardMap, *, with_laggards: bool) -> bool | None:
        """Returns whether the batch was stored, or None if no row is ready."""
        keys = (key for publisher in self._publishers.values() for key in publisher.pauses.current())
        skipped = {key for key in keys if not plan.rule(key[1:]).is_spread}
        skipped.update(laggards := [] if with_laggards else self._laggards.current())
        if not (rows := await self._table.ready(limit := self._limits[with_laggards], skipped)):
            return None
        # Halving finds the row that the daemon rejects, or the size that it accepts.
        # That suits the first full queue too, which often has capacity for a smaller batch.
        stored = await self._publish(plan, _independent(plan, rows), None, may_defer=bool(laggards))
        self._limits[with_laggards] = min(2 * limit, self._batch) if stored else max(1, len(rows) // 2)
        return stored

    async def _recover(self, shard: int) -> None:
        try:
            if outage := self.outages.pop(shard, None):
                outage[0].result()
                await self._table.release(_marks(shard))
            if self._publishers[shard].version is None:
                await self._publishers[shard].recover(tests_writes=False)
        except CombError as error:
            self._suspend(shard, error)

    def _suspend(self, shard: int, error: CombError) -> None:
        """Leaves a shard alone until it has recovered. Raises the error if it concerns more than that shard."""
        if len(self._publishers) == 1 or not self._transport.may_resend(error):
            raise error
        self._transport.warn(error, shard)
        (publisher := self._publishers[shard]).version = None

        async def recover() -> None:
            await asyncio.sleep(PAUSE_SECONDS)
            await publisher.recover(tests_writes=True)

        self.outages[shard] = self._spawn(recover()), error

    async def _publish(self, plan: ShardMap, rows: list[Row], retries: Pauses | None, may_defer: bool = False) -> bool:
        """Returns false if some rows failed, and fewer might succeed."""
        parts, stored = dict[int, list[Row]](), True
        # The shards that each row has yet to reach. Only the last one deletes it.
        missing = {row.id: set(_owners(plan, row)) for row in rows}
        for row in rows:
            for shard in missing[row.id]:
                parts.setdefault(shard, []).append(row)
        for shard, part in parts.items():
            publisher = self._publishers[shard]
            paused = [] if retries else publisher.pauses.current()
            if held := [row for row in part if row.pause_key in paused]:
                await self._hold(plan, held, f"shard {shard} has rejected an earlier row of this queue", PAUSE_SECONDS)
            own = [row._replace(stays=len(missing[row.id]) > 1) for row in part if row.pause_key not in paused]
            try:
                if own and shard not in self.outages:
                    stored &= await publisher.publish(own, retries or publisher.pauses, may_defer=may_defer)
                    for applied in publisher.applied:
                        missing[applied].remove(shard)
            except CombError as error:
                self._suspend(shard, error)
            if shard in self.outages:
                await self._hold(plan, own, _marks(shard)[0], 0)
        return stored

    async def _hold(self, plan: ShardMap, rows: list[Row], reason: str, seconds: int) -> None:
        """Marks only the first row of a partition, because a marked row can be retried before those that it blocks."""
        alone = [row for row in rows if not row.is_timer and plan.rule(row.queue).routes_by_id(row.partition)]
        ids = {row.id for row in alone}
        firsts = {(row.queue, row.partition): row for row in reversed(rows) if row.id not in ids}
        for marked, error in ((list(firsts.values()), reason), (alone, f"{SET_ASIDE}: {reason}")):
            if marked:
                await self._table.reject(marked, error, seconds)
