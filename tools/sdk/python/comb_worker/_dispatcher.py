"""A consumer's loop: pops span partitions, each partition runs on its own, and their acks share requests."""

import asyncio
import time
from collections import deque
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any

from ._intake import POLL_SECONDS
from ._messages import Json, Message
from ._subscription import Batch, Lease, Session, Subscription

# The daemon's default limit.
MAX_PARTITIONS = 64
# Partitions are fetched ahead if they are expected to start within this time.
PREFETCH_SECONDS = 0.025
# A partition that has not started by then goes back to the queue.
START_SECONDS = 1
# The longest time that acks wait for others.
ACK_SECONDS = 0.05


@dataclass
class _Renewal:
    task: asyncio.Task[None]
    batches: int


class Dispatcher:
    def __init__(self, consumer: Subscription, session: Session) -> None:
        self._consumer, self._session, self._options = consumer, session, consumer.options
        self._waiting: deque[tuple[float, Batch]] = deque()
        self._finished: deque[tuple[float, Batch]] = deque()
        """Like `_waiting`, with the time by which each batch must leave."""
        self._renewals: dict[Lease, _Renewal] = {}
        self._running = self._reports = 0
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
            while not stopping.is_set() or self._waiting or self._running or self._finished or self._reports:
                now = time.monotonic()
                self._start_batches(now)
                self._send_reports(now)
                self._keep_polling(now)
                deadlines = [batches[0][0] for batches in (self._waiting, self._finished) if batches]
                deadlines.append(self._pop_after if self._pop_after > now else now + POLL_SECONDS)
                timer = loop.call_later(min(deadlines) - now, self._changed.set)
                await self._changed.wait()
                self._changed.clear()
                timer.cancel()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            if self._error:
                raise self._error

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
            await self._consumer.handle_all(self._session, batch)
        finally:
            self._running -= 1
        now = time.monotonic()
        self._batch_seconds += (min(now - started, START_SECONDS) - self._batch_seconds) / 8
        self._finished.append((now + ACK_SECONDS, batch))

    def _capacity(self, now: float, partitions: int = 0, messages: int = 0) -> int:
        """The partitions that a pop may take, if its request reports so many partitions and messages."""
        concurrency, batch = self._options.concurrency, self._options.batch
        is_full = self._messages - messages + batch > concurrency * batch
        if is_full or now < self._pop_after or self._session.stopping.is_set():
            return 0
        target = concurrency * (1 + int(PREFETCH_SECONDS / max(self._batch_seconds, 1e-6)))
        return max(0, min(target - self._partitions + partitions, batch, MAX_PARTITIONS))

    def _reserve(self, partitions: int, sign: int = 1) -> None:
        if partitions:
            self._partitions += sign * partitions
            self._messages += sign * self._options.batch

    def _send_reports(self, now: float) -> None:
        while self._finished:
            count = messages = 0
            for _, batch in self._finished:
                count, messages = count + 1, messages + len(batch.messages)
                # The daemon takes several failures in one request for a failed batch, and would allow extra retries.
                has_failed = any(ack["status"] == "failed" for ack in batch.acks[-1:])
                if is_full := has_failed or messages >= self._options.batch or count == MAX_PARTITIONS:
                    break
            # A suspect may have sent its acks already, and a pop without acks would be a long poll.
            may_pop = self._session.intake.is_open and self._finished[0][1].acks
            partitions = self._capacity(now, count, messages) if may_pop else 0
            may_grow = self._reports or self._waiting or (self._running and not partitions)
            if may_grow and not is_full and now < self._finished[0][0]:
                return
            self._partitions -= count
            self._messages -= messages
            self._reports += 1
            self._reserve(partitions)
            self._spawn(self._report([self._finished.popleft()[1] for _ in range(count)], partitions))

    async def _report(self, batches: list[Batch], partitions: int) -> None:
        try:
            acks = [ack for batch in batches for ack in batch.acks]
            await self._request({"acknowledgments": acks, "pop": partitions > 0}, partitions)
        finally:
            self._reports -= 1
        self._consumer.batches_ended += len(batches)
        self._session.intake.held -= len(batches)
        for batch in batches:
            self._renewals[batch.lease].batches -= 1
            if not self._renewals[batch.lease].batches:
                self._renewals.pop(batch.lease).task.cancel()

    def _keep_polling(self, now: float) -> None:
        if self._poll and not self._poll.done():
            if self._session.stopping.is_set():
                self._poll.cancel()
        # A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
        elif self._reports < self._options.concurrency and (
            partitions := min(self._capacity(now), self._options.concurrency - self._running)
        ):
            self._reserve(partitions)
            self._poll = self._spawn(self._request(None, partitions))

    async def _request(self, report: Json | None, partitions: int) -> None:
        consumer, session = self._consumer, self._session
        path = f"{consumer.path}&partitions={partitions or 1}"
        response = await (session.request("POST", path, report) if report else session.intake.poll(path))
        self._reserve(partitions, -1)
        if not response:
            return
        if messages := Message.parse_all(response["pop"], self._options.queue):
            self._receive(Lease.of(response), messages)
        self._pop_after = max(self._pop_after, time.monotonic() + consumer.check_report(response))

    def _receive(self, lease: Lease, messages: list[Message]) -> None:
        batches = dict[str, list[Message]]()
        for message in messages:
            batches.setdefault(message.partition_id, []).append(message)
        self._renewals[lease] = _Renewal(self._spawn(self._consumer.renew(self._session, lease)), len(batches))
        deadline = time.monotonic() + START_SECONDS
        self._waiting.extend((deadline, Batch(each, lease=lease)) for each in batches.values())
        self._partitions += len(batches)
        self._messages += len(messages)
        self._consumer.batches_started += len(batches)
        self._session.intake.held += len(batches)
