"""The loop of a consumer or effect: pops span partitions, each runs on its own, and steps and acks share requests.

See docs/adr/0097-effects-share-requests.md for what differs for effects.
"""

import asyncio
import time
from collections import deque
from collections.abc import Coroutine
from itertools import islice
from typing import Any

from ._intake import POLL_SECONDS
from ._messages import Json, Message
from ._subscription import (
    REJECTED_SECONDS,
    STEPS_PATH,
    Batch,
    Lease,
    Session,
    Subscription,
    log_rejected_steps,
    log_unrecorded,
)

# The daemon's default limit.
MAX_PARTITIONS = 64
# A consumer's partitions are fetched ahead if they are expected to start within this time.
PREFETCH_SECONDS = 0.025
# A partition that has not started by then goes back to the queue.
START_SECONDS = 1
# The longest time that acks and steps wait for others.
ACK_SECONDS = 0.05

_Steps = tuple[float, list[Json], asyncio.Future[list[Json] | None]]
"""A deadline, the steps that a running batch is waiting for, and their results."""


def _divide(messages: list[Message]) -> list[list[Message]]:
    """Divides a pop by partition, but joins those with a common operation, because each has its owner token."""
    partitions = dict[str, list[Message]]()
    for message in messages:
        partitions.setdefault(message.partition_id, []).append(message)
    batches: list[list[Message]] = []
    seen = set[str]()
    for own in partitions.values():
        ids = {message.operation["id"] for message in own if message.operation}
        if ids & seen:
            joined = [batch for batch in batches if any(each.operation.get("id") in ids for each in batch)]
            batches = [batch for batch in batches if batch not in joined]
            own[:0] = [message for batch in joined for message in batch]
        batches.append(own)
        seen |= ids
    return batches


class Dispatcher:
    def __init__(self, subscription: Subscription, session: Session) -> None:
        self._subscription, self._session, self._options = subscription, session, subscription.options
        self._waiting: deque[tuple[float, Batch]] = deque()
        self._finished: deque[tuple[float, Batch]] = deque()
        """Like `_waiting`, with the time by which each batch must leave."""
        self._steps: deque[_Steps] = deque()
        self._renewals: dict[Lease, asyncio.Task[None]] = {}
        self._running = self._reports = self._releases = self._step_requests = 0
        self._partitions = self._messages = 0
        """What is waiting, running or finished, plus the maximum that the requests in flight can deliver."""
        self._batch_seconds = 2 * PREFETCH_SECONDS
        """A moving average."""
        self._pop_after = 0.0
        self._poll: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._changed = asyncio.Event()
        self._error: BaseException | None = None

    async def run(self) -> None:
        loop, stopping = asyncio.get_running_loop(), self._session.stopping
        self._spawn(stopping.wait())
        try:
            while not stopping.is_set() or self._is_busy():
                now = time.monotonic()
                self._start_batches(now)
                self._send_steps(now)
                self._send_reports(now)
                self._keep_polling(now)
                deadlines = [batches[0][0] for batches in (self._waiting, self._steps, self._finished) if batches]
                deadlines.append(self._pop_after if self._pop_after > now else now + POLL_SECONDS)
                timer = loop.call_later(min(deadlines) - now, self._changed.set)
                await self._changed.wait()
                self._changed.clear()
                timer.cancel()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            log_unrecorded([step for lease in self._renewals for batch in lease.batches for step in batch.steps])
            if self._error:
                raise self._error

    def _is_busy(self) -> bool:
        return bool(self._waiting or self._running or self._finished or self._reports or self._releases)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        self._changed.set()
        if not task.cancelled() and (error := task.exception()):
            self._error = self._error or error
            self._session.stopping.set()

    def _start_batches(self, now: float) -> None:
        while self._waiting:
            deadline, batch = self._waiting[0]
            if self._running < self._options.concurrency:
                self._running += 1
                self._spawn(self._handle(batch))
            elif now >= deadline or not self._session.intake.is_open:
                batch.hand_back(batch.messages[0])
                self._finished.append((now, batch))
                self._batch_seconds = START_SECONDS
            else:
                break
            self._waiting.popleft()

    async def _handle(self, batch: Batch) -> None:
        started = time.monotonic()
        try:
            await self._subscription.handle_all(self._session, batch)
            now = time.monotonic()
            self._batch_seconds += (min(now - started, START_SECONDS) - self._batch_seconds) / 8
            self._finished.append((now + ACK_SECONDS, batch))
            if batch.overdue:  # counts as another batch until it ends
                self._partitions += 1
                self._count(started=1)
                self._changed.set()
                await batch.overdue
                self._partitions -= 1
                self._count(ended=1)
        finally:
            self._running -= 1

    def _count(self, started: int = 0, ended: int = 0) -> None:
        self._subscription.batches_started += started
        self._subscription.batches_ended += ended
        self._session.intake.held += started - ended
        if self._subscription.reserves:
            self._session.intake.held_effects += started - ended

    async def _share(self, steps: list[Json]) -> list[Json] | None:
        results = asyncio.Future[list[Json] | None]()
        self._steps.append((time.monotonic() + ACK_SECONDS, steps, results))
        self._changed.set()
        return await results

    def _send_steps(self, now: float) -> None:
        while self._steps:
            if self._step_requests and len(self._steps) < MAX_PARTITIONS and now < self._steps[0][0]:
                return
            self._step_requests += 1
            self._spawn(self._take_steps([self._steps.popleft() for _ in range(min(len(self._steps), MAX_PARTITIONS))]))

    async def _take_steps(self, parts: list[_Steps]) -> None:
        response = None
        try:
            response = await self._session.try_once(STEPS_PATH, {"steps": [step for part in parts for step in part[1]]})
        finally:
            self._step_requests -= 1
            results = iter(response["results"] if response else [])
            for _, steps, waiter in parts:
                own = list(islice(results, len(steps)))
                if not waiter.cancelled():
                    waiter.set_result(own or None)

    def _max_partitions(self) -> int:
        return MAX_PARTITIONS if self._subscription.shares_leases() else 1

    def _capacity(self, now: float, partitions: int = 0, messages: int = 0) -> int:
        """The partitions that a pop may take, if its request reports so many partitions and messages."""
        concurrency, batch = self._options.concurrency, self._options.batch
        is_full = self._messages - messages + batch > concurrency * batch
        if is_full or now < self._pop_after or self._session.stopping.is_set():
            return 0
        # A crash costs every leased effect a failure, so none is fetched ahead.
        ahead = 0 if self._subscription.reserves else int(PREFETCH_SECONDS / max(self._batch_seconds, 1e-6))
        return max(0, min(concurrency * (1 + ahead) - self._partitions + partitions, batch, self._max_partitions()))

    def _reserve(self, partitions: int, sign: int = 1) -> None:
        if partitions:
            self._partitions += sign * partitions
            self._messages += sign * self._options.batch

    def _send_reports(self, now: float) -> None:
        while self._finished:
            (deadline, first), count, messages = self._finished[0], 0, 0
            for _, batch in self._finished:
                count, messages = count + 1, messages + len(batch.messages)
                # The daemon takes several failures in one request for a failed batch, and would allow extra retries.
                has_failed = any(ack["status"] == "failed" for ack in batch.acks[-1:])
                if is_full := has_failed or messages >= self._options.batch or count == self._max_partitions():
                    break
            # A suspect may have sent its acks already, and a pop without acks would be a long poll.
            may_pop = (
                (first.acks or first.steps) and self._session.intake.is_open and not self._subscription.is_paused()
            )
            partitions = self._capacity(now, count, messages) if may_pop else 0
            # The result of an effect never waits for another handler, which may kill the process.
            awaits_handlers = self._waiting or (self._running and not partitions)
            may_grow = self._reports or (awaits_handlers and not self._subscription.reserves)
            if may_grow and not is_full and now < deadline:
                return
            self._partitions -= count
            self._messages -= messages
            self._reports += 1
            self._reserve(partitions)
            self._spawn(self._report([self._finished.popleft()[1] for _ in range(count)], partitions))

    async def _report(self, batches: list[Batch], partitions: int) -> None:
        subscription, session = self._subscription, self._session
        steps = [step for batch in batches for step in batch.steps]
        acks = [ack for batch in batches for ack in batch.acks]
        path = f"{subscription.pop_path()}&partitions={partitions or 1}"
        body = {"steps": steps, "acknowledgments": acks, "pop": partitions > 0}
        try:
            is_shared = subscription.reserves and len(batches) > 1
            response = await (session.try_once(path, body) if is_shared else session.request("POST", path, body))
        finally:
            self._reports -= 1
        if response:
            log_rejected_steps(steps, response["steps"])
            for batch in batches:
                batch.lease.batches.remove(batch)
                if not batch.lease.batches:
                    self._renewals.pop(batch.lease).cancel()
            if subscription.reserves:
                self._releases += 1
                self._spawn(self._release(batches, response["acks"]))
            else:
                self._count(ended=len(batches))
        else:
            self._reports += len(batches)
            for batch in batches:
                self._spawn(self._report([batch], 0))
        self._receive(response, partitions)

    async def _release(self, batches: list[Batch], results: list[Json]) -> None:
        """Frees the partitions of effects that no ack has released, as after an unknown outcome."""
        subscription, session, rest = self._subscription, self._session, iter(results)
        left = dict[tuple[Lease, str], Message]()
        for batch in batches:
            released = {ack["partitionId"] for ack in batch.acks if next(rest).get("leaseReleased")}
            for message in batch.messages:
                if message.partition_id not in released:
                    left[batch.lease, message.partition], batch.lease.needs_release = message, True
        try:
            if not all(result["success"] for result in results):
                await asyncio.sleep(REJECTED_SECONDS)
            for (lease, name), message in left.items():
                # A message from the review queue has the name of its original partition, which may be running.
                if lease.batches and all(each.partition != name for batch in lease.batches for each in batch.messages):
                    await subscription.release(session, message)
            for batch in batches:
                if batch.lease.needs_release and not batch.lease.batches:
                    batch.lease.needs_release = False
                    await session.request("POST", subscription.path, {"releaseLease": batch.lease.id, "pop": False})
                subscription.reported(batch)
        finally:
            self._releases -= 1
            self._count(ended=len(batches))

    def _keep_polling(self, now: float) -> None:
        if self._poll and not self._poll.done():
            if self._session.stopping.is_set():
                self._poll.cancel()
        # A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
        elif self._reports < self._options.concurrency and (
            partitions := min(self._capacity(now), self._options.concurrency - self._running)
        ):
            self._reserve(partitions)
            self._poll = self._spawn(self._long_poll(partitions))

    async def _long_poll(self, partitions: int) -> None:
        path = f"{await self._subscription.wait_to_pop()}&partitions={partitions}"
        self._receive(await self._session.intake.poll(path), partitions)

    def _receive(self, response: Json | None, partitions: int) -> None:
        self._reserve(partitions, -1)
        if not response:
            return
        if messages := Message.parse_all(response["pop"], self._options.queue):
            lease, deadline = Lease.of(response), time.monotonic() + START_SECONDS
            batches = [Batch(each, lease=lease) for each in _divide(messages)]
            # An attempt that waits for the rate limit delays its whole request.
            lease.batches, lease.share = set(batches), None if response.get("limited") else self._share
            self._renewals[lease] = self._spawn(self._subscription.renew(self._session, lease))
            self._waiting.extend((deadline, batch) for batch in batches)
            self._partitions += len(batches)
            self._messages += len(messages)
            self._count(started=len(batches))
        self._pop_after = max(self._pop_after, time.monotonic() + self._subscription.check_report(response))
