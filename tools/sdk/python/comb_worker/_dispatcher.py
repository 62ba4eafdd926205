"""The loop of a consumer or effect: pops span partitions, each runs on its own, and steps and acks share requests.

See docs/adr/0097-effects-share-requests.md for what differs for effects.

The shards of a spread queue share the handlers. A pop reserves the capacity that it may fill, and the shard that holds
the fewest batches pops first. Only a shard whose pop was empty gets a long poll. That reserves nothing, so it may
deliver more than can start, and the excess is returned.

An effect takes only the partitions that can start at once. Its steps share requests and wait at most 50 ms for that,
unless the group has a rate limit. After a shared request has failed, each partition resends its part. Partitions with
the same operation run one after another. A pop takes only one partition while the worker probes, under
`lease.requireProgress`, and under `attempt: "optional"` unless the effect is `repeatable`.

After an unknown outcome or a rejected ack, the worker releases that partition, which the audit log shows if others of
its pop are still running. The partition may stay leased until those finish if the effect is `repeatable` or the
message is parked.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import islice
from typing import Any

from ._intake import POLL_SECONDS
from ._leases import Batch, Lease
from ._messages import Json, Message, random_id
from ._pops import RETURN_SECONDS
from ._shards import MapChanged
from ._source import PREPARE_SECONDS, Source, Steps, sources_of
from ._subscription import REJECTED_SECONDS, STEPS_PATH, Session, Subscription, log_rejected_steps, log_unrecorded

# The daemon's default limit.
MAX_PARTITIONS = 64
# A consumer's partitions are fetched ahead if they are expected to start within this time.
PREFETCH_SECONDS = 0.025
# A partition that has not started by then goes back to the queue.
START_SECONDS = 1
# The longest time that acks and steps wait for others.
ACK_SECONDS = 0.05
# A request to one of several shards stops holding capacity after this time.
STALL_SECONDS = 2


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


def _max_partitions(source: Source) -> int:
    return MAX_PARTITIONS if source.subscription.shares_leases() else 1


class Dispatcher:
    def __init__(self, subscription: Subscription, session: Session) -> None:
        self._subscription, self._session, self._options = subscription, session, subscription.options
        self._sources: list[Source] = []
        self._waiting: deque[tuple[float, Source, Batch]] = deque()
        """With the time by which each batch must start or be returned."""
        self._slots: dict[asyncio.Task[Any] | None, Batch] = {}
        """The batches that count towards `concurrency`."""
        self._stalled: set[Batch] = set()
        """The batches that have started, but have given up their slots."""
        self._resuming: deque[Callable[[], None]] = deque()
        self._leases: set[Lease] = set()
        self._running: dict[str, asyncio.Event] = {}
        """By partition, the end of its latest batch that has started."""
        self._releases = self._held = 0
        self._partitions = self._messages = 0
        """What is waiting, running or finished, plus the maximum that the requests in flight can deliver."""
        self._batch_seconds = 2 * PREFETCH_SECONDS
        """A moving average."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._changed = asyncio.Event()
        self._error: BaseException | None = None

    async def prepare(self) -> None:
        """It may return early, so that a shard that is down stops no other. `close` raises its errors."""
        session, deployment = self._session, self._session.transport.deployment
        is_optional = self._subscription.starts_in_background
        while not session.stopping.is_set():
            await self._follow_map()
            is_late = time.monotonic() > session.started_at + PREPARE_SECONDS
            may_skip = is_late or deployment.failing if deployment.map.rules else is_late and is_optional
            if may_skip or all(source.is_prepared for source in self._sources):
                return
            await self._wait(0.05)

    async def run(self) -> None:
        stopping = self._session.stopping
        stop = asyncio.create_task(stopping.wait())
        stop.add_done_callback(lambda _: self._changed.set())
        try:
            while not stopping.is_set() or self._is_busy():
                await self._wait(self._dispatch(time.monotonic()) if await self._follow_map() else 0.05)
        finally:
            stop.cancel()
            await self.close()

    async def close(self) -> None:
        await self._cancel_tasks()
        error, self._error = self._error, None
        if error:
            raise error

    async def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for lease in self._leases.copy():
            log_unrecorded([step for batch in lease.batches for step in batch.unreported(batch.steps)])
            self._forget(lease)

    def _forget(self, lease: Lease) -> None:
        self._leases.remove(lease)
        del self._session.keeper.leases[lease]

    async def _follow_map(self) -> bool:
        """Starts again if the queue has got a rule. It was deleted for that, so nothing is left to report."""
        if self._sources and not self._sources[0].session.route.is_outdated(self._session.transport.map):
            return True
        if self._slots:
            return False
        await self._cancel_tasks()
        self._count(ended=self._held)
        self._waiting.clear()
        self._partitions = self._messages = self._releases = 0
        self._sources = sources_of(self._subscription, self._session, self._await_response)
        for source in self._sources:
            self._spawn(source.prepare())
        self._changed.set()
        return False

    def _dispatch(self, now: float) -> float:
        """Starts what is due, and returns the time until the next deadline."""
        self._start_batches(now)
        for source in self._sources:
            self._send_steps(source, now)
            self._send_reports(source, now)
        deadlines = [self._waiting[0][0] if self._waiting else now + POLL_SECONDS]
        for source in sorted(self._sources, key=Source.priority):
            if source.is_prepared and not source.has_tasks:
                source.has_tasks = True
                for work in source.subscription.tasks(source.session):
                    self._spawn(work)
            self._keep_polling(source, now)
            deadlines += [batches[0][0] for batches in (source.steps, source.finished) if batches]
            deadlines.append(source.pop_after if source.pop_after > now else math.inf)
        return min(deadlines) - now

    async def _wait(self, seconds: float) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, self._changed.set)
        await self._changed.wait()
        self._changed.clear()
        timer.cancel()

    @property
    def _is_spread(self) -> bool:
        return len(self._sources) > 1

    def _is_busy(self) -> bool:
        is_reporting = any(source.finished or source.reports for source in self._sources)
        return bool(self._waiting or self._slots or self._stalled or self._releases or is_reporting)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        self._changed.set()
        if not task.cancelled() and (error := task.exception()) and not isinstance(error, MapChanged):
            self._error = self._error or error
            self._session.stopping.set()

    def _start_batches(self, now: float) -> None:
        while self._resuming and len(self._slots) < self._options.concurrency:
            self._resuming.popleft()()
        while self._waiting:
            deadline, source, batch = self._waiting[0]
            if len(self._slots) < self._options.concurrency:
                self._slots[self._spawn(self._handle(source, batch))] = batch
            elif now >= deadline or not self._session.intake.is_open:
                batch.hand_back(batch.messages[0], RETURN_SECONDS if self._is_spread else 0)
                batch.is_done = True
                source.finished.append((now, batch))
                source.held -= 1
                self._batch_seconds = START_SECONDS
                self._subscription.pace.observe(START_SECONDS, 1)
            else:
                break
            self._waiting.popleft()

    async def _handle(self, source: Source, batch: Batch) -> None:
        started = time.monotonic()
        try:
            await self._handle_in_turn(source, batch)
            now, batch.is_done = time.monotonic(), True
            self._batch_seconds += (min(now - started, START_SECONDS) - self._batch_seconds) / 8
            self._subscription.pace.observe(now - started, batch.completed, batch.lease.parallel)
            source.finished.append((now + ACK_SECONDS, batch))
            if batch.overdue:  # counts as another batch until it ends
                self._partitions += 1
                self._count(started=1)
                self._changed.set()
                await batch.overdue
                self._partitions -= 1
                self._count(ended=1)
        finally:
            source.held -= 1
            self._slots.pop(asyncio.current_task(), None)
            self._stalled.discard(batch)

    async def _handle_in_turn(self, source: Source, batch: Batch) -> None:
        """A partition can arrive again while it is still running under a lease that was lost."""
        partitions, ended = {message.partition_id for message in batch.messages}, asyncio.Event()
        earlier = [self._running[each] for each in partitions if each in self._running]
        self._running.update(dict.fromkeys(partitions, ended))
        try:
            for event in earlier:
                await self._session.until_stopped(event.wait())
            await source.subscription.handle_all(source.session, batch)
        finally:
            ended.set()
            for each in partitions:
                if self._running.get(each) is ended:
                    del self._running[each]

    async def _await_response(self, response: Awaitable[Any]) -> Any:
        """A batch gives up its slot while its shard does not respond, and waits for another one before it continues."""
        if not (batch := self._slots.get(task := asyncio.current_task())):
            return await response

        def stall() -> None:
            self._stalled.add(self._slots.pop(task))
            self._occupy(-1, -len(batch.messages))
            if batch.lease.is_suspect:
                self._session.intake.reopen(self._options.lease)

        def resume() -> None:
            if not resumed.done():  # otherwise the task was cancelled
                self._stalled.remove(batch)
                self._slots[task] = batch
                self._occupy(1, len(batch.messages))
                resumed.set_result(None)

        timer, resumed = asyncio.get_running_loop().call_later(STALL_SECONDS, stall), asyncio.Future[None]()
        try:
            return await response
        finally:
            timer.cancel()
            if batch in self._stalled and not (task and task.cancelling()):
                self._resuming.append(resume)
                self._changed.set()
                await resumed

    def _occupy(self, partitions: int, messages: int) -> None:
        self._partitions += partitions
        self._messages += messages
        self._changed.set()

    def _count(self, started: int = 0, ended: int = 0) -> None:
        self._held += started - ended
        self._subscription.batches_started += started
        self._subscription.batches_ended += ended
        self._session.intake.held += started - ended
        if self._subscription.reserves:
            self._session.intake.held_effects += started - ended

    async def _share(self, source: Source, steps: list[Json]) -> list[Json] | None:
        results = asyncio.Future[list[Json] | None]()
        source.steps.append((time.monotonic() + ACK_SECONDS, steps, results))
        self._changed.set()
        await source.session.waiting(results)
        return results.result()

    def _send_steps(self, source: Source, now: float) -> None:
        while steps := source.steps:
            if source.step_requests and len(steps) < MAX_PARTITIONS and now < steps[0][0]:
                return
            source.step_requests += 1
            self._spawn(self._take_steps(source, [steps.popleft() for _ in range(min(len(steps), MAX_PARTITIONS))]))

    async def _take_steps(self, source: Source, parts: list[Steps]) -> None:
        response, body = None, {"steps": [step for part in parts for step in part[1]]}
        try:
            response = await source.session.try_once(STEPS_PATH, body)
        finally:
            source.step_requests -= 1
            results = iter(response["results"] if response else [])
            for _, steps, waiter in parts:
                own = list(islice(results, len(steps)))
                if not waiter.cancelled():
                    waiter.set_result(own or None)

    def _capacity(self, source: Source, now: float, partitions: int = 0, messages: int = 0) -> int:
        """The partitions that a pop may take, if its request reports so many partitions and messages."""
        concurrency, batch = self._options.concurrency, source.subscription.pop_size()
        # The current size is no measure here, because one slow partition of an earlier pop could exceed it.
        is_full = self._messages - messages + batch > concurrency * source.subscription.pace.maximum
        if is_full or now < source.pop_after or self._session.stopping.is_set():
            return 0
        # A crash costs every leased effect a failure, so none is fetched ahead.
        ahead = 0 if self._subscription.reserves else int(PREFETCH_SECONDS / max(self._batch_seconds, 1e-6))
        taken = max(self._partitions - partitions, source.held)  # stalled batches count only for their own shard
        limit = min(concurrency * (1 + ahead), concurrency * source.subscription.pace.minimum + MAX_PARTITIONS)
        return max(0, min(limit - taken, batch, _max_partitions(source)))

    def _reserve(self, source: Source, partitions: int) -> Callable[[], None]:
        """Holds capacity for a pop, and returns the function that ends the pop."""
        messages = source.subscription.pop_size() if partitions else 0
        held = [(-partitions, -messages)] if partitions else []
        self._partitions += partitions
        self._messages += messages
        source.pops, source.popped_at = source.pops + 1, time.monotonic()

        def release() -> None:
            if held and source in self._sources:
                self._occupy(*held.pop())

        def end() -> None:
            source.pops -= 1
            release()
            if timer:
                timer.cancel()

        timer = asyncio.get_running_loop().call_later(STALL_SECONDS, release) if self._is_spread else None
        return end

    def _may_poll(self, source: Source, now: float) -> bool:
        is_polling = source.poll and not source.poll.done()
        is_ready = source.is_prepared and source.reports < self._options.concurrency and now >= source.pop_after
        return is_ready and not is_polling and not (self._is_spread and source.pops)

    def _has_turn(self, source: Source, now: float) -> bool:
        others = (other for other in self._sources if other is not source and self._may_poll(other, now))
        return all(source.priority() <= other.priority() for other in others)

    def _send_reports(self, source: Source, now: float) -> None:
        while source.finished:
            deadline, count, messages = source.finished[0][0], 0, 0
            size, max_count = source.subscription.pop_size(), _max_partitions(source)
            for _, batch in source.finished:
                count, messages = count + 1, messages + len(batch.messages)
                # The daemon takes several failures in one request for a failed batch, and would allow extra retries.
                has_failed = batch.acks and batch.acks[-1]["status"] == "failed"
                if is_full := has_failed or messages >= size or count == max_count:
                    break
            may_pop = self._session.intake.is_open and self._has_turn(source, now)
            may_pop = may_pop and not source.subscription.is_paused()
            partitions = self._capacity(source, now, count, messages) if may_pop else 0
            # The result of an effect never waits for another handler, which may kill the process.
            awaits_handlers = source.held and (self._waiting or not partitions)
            may_grow = source.reports or (awaits_handlers and not self._subscription.reserves)
            if may_grow and not is_full and now < deadline:
                return
            self._partitions -= count
            self._messages -= messages
            source.reports += 1
            batches = [source.finished.popleft()[1] for _ in range(count)]
            end_pop = self._reserve(source, partitions) if partitions else None
            self._spawn(self._report(source, batches, partitions, end_pop))

    async def _report(
        self, source: Source, batches: list[Batch], partitions: int = 0, end_pop: Callable[[], None] | None = None
    ) -> None:
        subscription, session = source.subscription, source.session
        # The acks are read first, because the keeper reports steps no later than their acks.
        due = {batch: batch.unreported(batch.acks) for batch in batches}
        sent = {batch: subscription.to_send(own) for batch, own in due.items()}
        acks = [ack for own in sent.values() for ack in own]
        steps = [step for batch in batches for step in batch.unreported(batch.steps)]
        path, sent_at = f"{subscription.pop_path()}&partitions={partitions or 1}", time.monotonic()
        # Without acks, a failed pop would fail the request.
        body = {"steps": steps, "acknowledgments": acks, "pop": bool(partitions and (acks or steps))}
        is_shared, poll = subscription.reserves and len(batches) > 1, random_id()
        try:
            # Each resend of a pop could lease more messages that nobody receives.
            response = await session.try_once(f"{path}&pollId={poll}", body) if is_shared or partitions else None
            if not (response or is_shared):
                response = await session.request("POST", path, body | {"pop": False})
                if partitions:
                    await session.intake.give_back(poll, session.route)
        finally:
            source.reports -= 1
        if response:
            log_rejected_steps(steps, response["steps"])
            results = iter(response["acks"])
            for batch in batches:
                subscription.finished.settle(due[batch], list(islice(results, len(sent[batch]))))
                batch.lease.batches.remove(batch)
                if not batch.lease.batches:
                    self._forget(batch.lease)
            if subscription.reserves:
                self._releases += 1
                self._spawn(self._release(source, sent, response["acks"]))
            else:
                self._count(ended=len(batches))
        else:
            source.reports += len(batches)
            for batch in batches:
                self._spawn(self._report(source, [batch]))
            self._spawn(session.intake.give_back(poll, session.route))
        self._receive(source, response, sent_at, end_pop)

    async def _release(self, source: Source, batches: dict[Batch, list[Json]], results: list[Json]) -> None:
        """Frees the partitions of effects that no ack has released, as after an unknown outcome."""
        subscription, session, rest = source.subscription, source.session, iter(results)
        left = dict[tuple[Lease, str], Message]()
        for batch, acks in batches.items():
            released = {ack["partitionId"] for ack in acks if next(rest).get("leaseReleased")}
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
                    await session.request("POST", subscription.path(), {"releaseLease": batch.lease.id, "pop": False})
                subscription.reported(batch)
        finally:
            self._releases -= 1
            self._count(ended=len(batches))

    def _keep_polling(self, source: Source, now: float) -> None:
        if source.poll and self._session.stopping.is_set():
            source.poll.cancel()
        if not self._may_poll(source, now):
            return
        # A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
        concurrency = self._options.concurrency
        share = math.ceil(concurrency / len(self._sources))
        if partitions := min(self._capacity(source, now), concurrency - len(self._slots), share):
            is_idle = self._is_spread and (source.is_idle or source.subscription.is_paused())
            end_pop = self._reserve(source, 0 if is_idle else partitions)
            source.poll = self._spawn(self._poll(source, partitions, is_idle or not self._is_spread, end_pop))

    async def _poll(self, source: Source, partitions: int, waits: bool, end_pop: Callable[[], None]) -> None:
        (path, seconds), sent_at = await source.subscription.wait_to_pop(), time.monotonic()
        path += f"&partitions={partitions}" + (f"&wait=true&timeout={seconds * 1000}" if waits else "")
        self._receive(source, await source.wait_for_messages(path), sent_at, end_pop)

    def _receive(
        self, source: Source, response: Json | None, sent_at: float, end_pop: Callable[[], None] | None
    ) -> None:
        if end_pop:
            end_pop()
        if not response:
            return
        if messages := Message.parse_all(response["pop"], self._options.queue):
            self._leases.add(lease := source.subscription.lease_of(source.session, response, sent_at))
            deadline = time.monotonic() + START_SECONDS
            batches = [Batch(each, lease=lease) for each in _divide(messages)]
            lease.parallel = min(len(messages) / max(len(each.messages) for each in batches), self._options.concurrency)
            # An attempt that waits for the rate limit delays its whole request.
            lease.batches, lease.share = set(batches), None if response.get("limited") else partial(self._share, source)
            self._waiting.extend((deadline, source, batch) for batch in batches)
            self._occupy(len(batches), len(messages))
            self._count(started=len(batches))
            source.held += len(batches)
        if end_pop:
            source.is_idle = not messages
        source.pop_after = max(source.pop_after, time.monotonic() + source.subscription.check_report(response))
