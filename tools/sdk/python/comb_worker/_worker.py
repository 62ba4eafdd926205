"""Registers handlers, and starts and stops them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from datetime import timedelta, tzinfo
from typing import Any, Literal, Protocol, TypeVar, cast, overload

from ._blocking import BlockingClient
from ._calls import is_async
from ._client import Client
from ._consumer import DEFAULT_TIMEOUT, BatchConsumer, BatchHandler, Consumer, Handler
from ._contract import Requirements
from ._dispatcher import Dispatcher
from ._effect import EffectRunner
from ._errors import CombError, ConfigurationError, check_flag, check_seconds
from ._intake import Intake
from ._keeper import Keeper
from ._messages import DEFAULT_GROUP, ResultId
from ._pops import group_name
from ._recurring import ScheduledConsumer, content, timing
from ._registered import SERIALS, BlockingEffect, Effect
from ._runner import STUCK_SECONDS, Runner, TaskJob
from ._signals import EXIT_SECONDS, exit_later, handles_signals, stop_on_signals
from ._subscription import Intercept, Options, Session, Subscription
from ._transport import AsyncTransport

T = TypeVar("T")
H = TypeVar("H", bound=Handler)
B = TypeVar("B", bound=BatchHandler)

# After `shutdown_timeout`, cancelled calls have this long to end, and their batches to be reported.
REPORT_SECONDS = 3


class _EffectDecorator(Protocol):
    @overload
    def __call__(self, handler: Callable[[T, str], Awaitable[ResultId]], /) -> Effect[T]: ...

    @overload
    def __call__(self, handler: Callable[[T, str], ResultId], /) -> BlockingEffect[T]: ...


def _end_process_if_stuck(runner: Runner) -> None:
    """A task would keep `asyncio.run` waiting. A thread would go on although its message runs elsewhere."""
    if jobs := [job for job in runner.running() if runner.error or isinstance(job, TaskJob)]:
        seconds = EXIT_SECONDS if runner.error else STUCK_SECONDS
        exit_later(seconds, lambda: any(job.is_running for job in jobs), waits_for_services=True)


class Worker:
    """Runs consumers and effects. `client` is a `Client`, or the URLs for one that the worker closes when it stops.

    A handler, lookup or confirmed step that is defined without `async` runs on a thread.
    After `stop`, running handlers have `shutdown_timeout` seconds to finish and report.
    """

    def __init__(
        self, client: Client | BlockingClient | str | Sequence[str] | None = None, *, shutdown_timeout: float = 60
    ) -> None:
        check_seconds("shutdown_timeout", shutdown_timeout, 0)
        if isinstance(client, BlockingClient):
            self.client = client._asynchronous()
        else:
            self.client = client if isinstance(client, Client) else Client(client)
        self._owns_client = self.client is not client
        self._shutdown_timeout = shutdown_timeout
        self._subscriptions: list[Subscription] = []
        self._stopping = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._intercept: Intercept | None = None

    def consume(
        self,
        queue: str,
        *,
        group: str = "",
        timeout: float | None = DEFAULT_TIMEOUT,
        start: Literal["all", "new"] | None = None,
        concurrency: int = 8,
        batch: int | None = None,
        lease: int = 30,
        backoff: float | None = None,
    ) -> Callable[[H], H]:
        """Registers `handler(message)`, which receives each message at least once.

        Returning completes the message. An exception fails it; see also `Retry` and `DeadLetter`.
        A new group handles the existing messages unless `start` is "new". Without `start`, the worker does not start
        if a group of another worker has finished some of them. A `timeout` of None is the default of an hour.

        Without `batch`, a pop takes from 10 to 200 messages: as many as the handler is expected to finish in 0.2
        seconds. If a partition with more than 10 of them is still running after a second, the rest return to the queue.

        The lease is renewed at a third of its length. The consumer takes more than `concurrency` partitions only while
        they need under 25 ms on average, and these count towards the group's limits. If no handler is free for a
        second, the partitions that have not started return to the queue. That uses no retry, but raises their
        `delivery_attempt`. An ack waits at most 50 ms to share a request, or about 250 ms for the rest of its batch.

        With shards, `concurrency` covers all of them and a new group has one starting point, while contracts, lookups
        and an effect's `pause_after` apply to each shard. On a shard that was replaced, the worker repeats its
        start-up: the queue, the group's starting point, the contract and the schedule.
        """
        options = Options(queue, group_name(group), concurrency, batch, lease, backoff, start)

        def register(handler: H) -> H:
            self._add(Consumer(options, handler, timeout))
            return handler

        return register

    def consume_batch(
        self,
        queue: str,
        *,
        group: str = "",
        timeout: float | None = DEFAULT_TIMEOUT,
        start: Literal["all", "new"] | None = None,
        concurrency: int = 8,
        batch: int | None = None,
        lease: int = 30,
        backoff: float | None = None,
    ) -> Callable[[B], B]:
        """Like `consume`, but `handler(messages)` receives a list of consecutive messages of one partition.

        Returning completes them all, and `timeout` applies to the call. Raise `MessageFailed` to name the message that
        failed. After any other failure, the messages are passed again one at a time, which uses no retry. A list also
        has only one message after its lease has expired, and if the group has a rate limit.

        `Call.current()` describes the first message.
        """
        options = Options(queue, group_name(group), concurrency, batch, lease, backoff, start)

        def register(handler: B) -> B:
            self._add(BatchConsumer(options, handler, timeout))
            return handler

        return register

    def schedule(
        self,
        queue: str,
        *,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        every: float | timedelta | None = None,
        name: str | None = None,
        data: Any = None,
        headers: Mapping[str, str] | None = None,
        partition: str | None = None,
        catch_up: Literal["one", "all", "none"] = "one",
        skip_if_unfinished: bool = False,
        group: str = "",
        timeout: float | None = DEFAULT_TIMEOUT,
        start: Literal["all", "new"] | None = None,
        concurrency: int = 8,
        batch: int | None = None,
        lease: int = 30,
        backoff: float | None = None,
    ) -> Callable[[H], H]:
        """Like `consume`, and at its start the worker declares a schedule that pushes a message at each occurrence.

        The schedule stays in the daemon until it is deleted there. The queue can have no other handler in this worker.

        `headers` and `partition` describe the message, and the options of `consume` apply. The worker logs the next
        times, and does not start if the daemon rejects the schedule. A paused
        schedule stays paused, and changing `name` leaves the old schedule in place.

        The worker checks the schedule every 5 seconds. If it was deleted with its queue and was not paused, the worker
        declares it again. After any other deletion it only logs a warning.

        Args:
            cron: An expression such as "0 2 * * *".
            timezone: The IANA time zone of `cron`; UTC by default.
            every: An interval in whole seconds, instead of `cron`.
            name: Identifies the schedule within the queue; by default the queue's name, with dashes for slashes.
            data: The payload of each message; `{}` by default.
            catch_up: How many of the occurrences that the daemon missed while it was down are pushed.
            skip_if_unfinished: Skip an occurrence while the previous one is unfinished.
        """
        options = Options(queue, group_name(group), concurrency, batch, lease, backoff, start)
        if catch_up not in ("one", "all", "none"):
            raise ConfigurationError(f"catch_up is {catch_up!r}; use 'one', 'all' or 'none'")
        fields = timing(cron, timezone, every) | content(data, headers, partition)
        fields |= {"catchUp": catch_up, "skipIfUnfinished": skip_if_unfinished}

        def register(handler: H) -> H:
            self._add(ScheduledConsumer(options, handler, timeout, name, fields))
            return handler

        return register

    def effect(
        self,
        queue: str,
        *,
        group: str,
        timeout: float = 30,
        grace: float | None = None,
        source: str | None = None,
        ordered: bool | None = None,
        repeatable: bool = False,
        handoff: bool = False,
        decode: Callable[[Any], Any] | None = None,
        contract: Mapping[str, Any] | None = None,
        update_contract: bool = False,
        start: Literal["all", "new"] | None = None,
        pause_after: int = 5,
        concurrency: int = 8,
        batch: int | None = None,
        lease: int = 30,
        backoff: float | None = None,
    ) -> _EffectDecorator:
        """Registers `handler(data, key)`, which causes an effect and returns its result id.

        Raise `NoEffect` if the provider certainly did nothing. After any other exception the outcome is unknown, and
        the handler is not called again until `Effect.lookup` or an operator finds that the effect did not happen.

        A result that is None, blank, too long, a document or a status like "declined" or 402 is an unknown outcome. A
        lookup can confirm it, but only an operator can allow another attempt. The text of an exception other than
        `NoEffect` goes to the logger `comb_worker`, and not to the ledger. The handler does not start if recording the
        attempt took more than half of `timeout`. A replayed dead letter is dead-lettered again unless its operation was
        reopened. If a `repeatable` effect uses up its failures, the verdict is `indeterminate` unless each was a
        `NoEffect`.

        A contract that the worker creates requires a result id, ends an operation after 10
        failures, and has an `attemptMaxSeconds` of `timeout + grace + 1`. `update_contract` never lowers that value,
        and keeps the fields that the options do not concern. Like a lookup, it needs a token that may reconcile, with
        `--owner` if the contract has an owner.

        If an existing contract's `attemptMaxSeconds` is less than `timeout + grace`, the worker records its own longer
        window with each attempt. It does not start if `contract` sets the shorter value.

        Args:
            timeout: Seconds until a call or a lookup is cancelled. A thread runs on, and delays the next attempt.
            grace: Seconds after the timeout in which the provider may still act or its search may lag; 120 by default.
            source: The system that issues the result ids.
            ordered: An unknown outcome blocks its partition instead of being set aside. By default it does so in a
                partition that the producer has named, if the effect has a lookup when its contract is created.
            repeatable: The handler is safe to run twice, so no attempt is recorded and every failure is retried.
            handoff: The handler stores the work for a relay, is safe to run twice, and returns a reference to it.
            decode: Converts the payload before the attempt. If it raises, the message is dead-lettered.
            contract: Further fields of the contract, which is created if the group has none.
            update_contract: Change an existing contract to match these options.
            start: Whether a new group also handles the existing messages. It is required as for `consume`.
            pause_after: Unknown outcomes in a row after which the worker only probes; 0 never pauses.
            concurrency: Partitions processed at the same time.
            batch: Maximum messages per pop. By default it adapts, as for `consume`.
            lease: Seconds until the messages of a crashed worker are released.
            backoff: First retry delay in seconds; it doubles up to a minute. By default the queue's delay applies,
                or else the retries span five minutes.
        """
        options = Options(queue, group, concurrency, batch, lease, backoff, start)
        requirements = Requirements(
            timeout, grace, source, ordered, repeatable or handoff, contract or {}, update_contract, handoff
        )
        serial = next(SERIALS)

        def register(handler: Callable[[Any, str], Any]) -> Any:
            effect = Effect(handler) if is_async(handler) else BlockingEffect(handler)
            effect._attach(serial, handoff)
            self._add(EffectRunner(options, effect, requirements, decode, pause_after))
            return effect

        return register

    def _add(self, subscription: Subscription) -> None:
        queue, group = subscription.options.queue, subscription.options.group
        if self._loop:
            raise ConfigurationError("the worker is running; register all handlers before starting it")
        sharing = [other for other in self._subscriptions if other.options.queue == queue]
        if sharing and any(isinstance(each, ScheduledConsumer) for each in (subscription, *sharing)):
            raise ConfigurationError(
                f"the handlers of {queue!r} would receive each other's messages; give each schedule its own queue"
            )
        if any(other.options.group == group for other in sharing):
            raise ConfigurationError(f"the group {group!r} of {queue!r} already has a handler; use another group")
        self._subscriptions.append(subscription)

    def stop(self) -> None:
        """Starts a graceful shutdown. Any thread may call it."""
        loop, stopping = self._loop, self._stopping
        with contextlib.suppress(RuntimeError):  # this thread has no loop
            if loop is asyncio.get_running_loop():
                loop = None
        if loop:
            with contextlib.suppress(RuntimeError):  # the worker has just ended
                loop.call_soon_threadsafe(stopping.set)
        else:
            stopping.set()

    def run_blocking(self, *, signals: bool = True) -> None:
        """`run` for a program without an event loop."""
        asyncio.run(self.run(signals=signals))

    async def run(self, *, signals: bool = True) -> None:
        """Runs until `stop`, SIGINT or SIGTERM. Waits out daemon outages, and raises errors that a retry cannot fix.

        A second signal is ignored for two seconds, because launchers such as `uv run` forward the first. At
        `shutdown_timeout`, the worker logs each result id that it could not record.

        A process that a handler forks with `multiprocessing` survives the first signal from outside. `terminate()`
        still ends it, with SIGKILL after a second. A child of the `spawn` or `forkserver` method survives only the
        first SIGINT, from any sender.

        If a call is still running 10 seconds after its timeout, the worker finishes its other work and raises. With
        `signals`, it ends the process 5 seconds later if the call is still running.
        """
        check_flag("signals", signals)
        with stop_on_signals(self.stop) if signals else contextlib.nullcontext():
            async with self._session() as (session, dispatchers):
                try:
                    await self._serve(session, dispatchers)
                finally:
                    if handles_signals():
                        _end_process_if_stuck(session.runner)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs in the background during an `async with` block. An error of the worker interrupts the block."""
        async with self._session() as (session, dispatchers):
            serving = asyncio.create_task(self._serve(session, dispatchers))
            try:
                async with asyncio.timeout(None) as block:

                    def interrupt(task: asyncio.Task[None]) -> None:
                        if not task.cancelled() and task.exception():
                            with contextlib.suppress(RuntimeError):  # the block has already ended
                                block.reschedule(0)

                    serving.add_done_callback(interrupt)
                    yield
            finally:
                self.stop()
                await serving

    @contextlib.asynccontextmanager
    async def _session(self) -> AsyncIterator[tuple[Session, list[Dispatcher]]]:
        if self._loop:
            raise ConfigurationError("the worker is already running; raise concurrency to process more partitions")
        if not self._subscriptions:
            raise ConfigurationError("the worker has no handlers; register one with worker.effect or worker.consume")
        self._loop = asyncio.get_running_loop()
        transport, stopping = cast(AsyncTransport, self.client._transport), self._stopping
        transport.sends_positions |= any(each.reserves for each in self._subscriptions)
        runner = Runner(stopping, intake := Intake(transport, stopping))
        session = Session(transport, stopping, intake, runner, Keeper(transport, runner, stopping), self._intercept)
        for each in self._subscriptions:
            others = [it.options for it in self._subscriptions if it is not each]
            each.other_groups = [it.group or DEFAULT_GROUP for it in others if it.queue == each.options.queue]
        dispatchers = [Dispatcher(each, session) for each in self._subscriptions]
        try:
            async with contextlib.AsyncExitStack() as cleanup:
                for dispatcher in dispatchers:
                    cleanup.push_async_callback(dispatcher.close)
                    await dispatcher.prepare()
                if session.stopping.is_set():
                    await cleanup.aclose()
                async with session.keeper.running():
                    yield session, dispatchers
        finally:
            runner.close()
            for subscription in self._subscriptions:
                subscription.stopped()
            self._loop, self._stopping = None, asyncio.Event()
            if self._owns_client:
                await self.client.close()

    async def _serve(self, session: Session, dispatchers: list[Dispatcher]) -> None:
        if session.stopping.is_set():
            return
        tasks = [asyncio.create_task(dispatcher.run()) for dispatcher in dispatchers]
        session.aborted.add_done_callback(lambda _: [task.cancel() for task in tasks])
        try:
            # If one task fails, the others still finish and report their calls.
            await session.until_stopped(asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))
            self.stop()
            returning = asyncio.create_task(session.intake.return_polls())
            session.aborted.add_done_callback(lambda _: returning.cancel())
            _, unfinished = await asyncio.wait(tasks, timeout=self._shutdown_timeout)
            had_calls = bool(unfinished and session.runner.running())
            if unfinished:
                session.runner.interrupt()
                _, unfinished = await asyncio.wait(tasks, timeout=REPORT_SECONDS)
        finally:
            self.stop()
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.wait([returning])
        if session.aborted.done():
            raise session.aborted.result()
        for result in results:
            if isinstance(result, Exception):
                raise result
        if session.runner.error:
            raise session.runner.error
        if unfinished:
            raise CombError("shutdown_timeout ended before all work was reported; it is recovered when its leases end")
        if had_calls:
            raise CombError("shutdown_timeout ended before all calls had finished, so they were cancelled")
