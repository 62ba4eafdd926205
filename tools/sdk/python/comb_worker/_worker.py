"""Registers handlers, and starts and stops them."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Literal, TypeVar

from ._calls import ResultId
from ._client import Client
from ._consumer import Consumer, Handler
from ._contract import Requirements
from ._effect import Effect, EffectRunner
from ._errors import CombError, ConfigurationError, check_seconds
from ._subscription import Options, Session, Subscription
from ._transport import log

T = TypeVar("T")
H = TypeVar("H", bound=Handler)


class Worker:
    """Runs consumers and effects. `client` is a `Client`, or the URLs for one that the worker closes when it stops.

    After `stop`, running handlers have `shutdown_timeout` seconds to finish and report.
    """

    def __init__(self, client: Client | str | Sequence[str] | None = None, *, shutdown_timeout: float = 60) -> None:
        check_seconds("shutdown_timeout", shutdown_timeout, 0)
        self.client = client if isinstance(client, Client) else Client(client)
        self._owns_client = self.client is not client
        self._shutdown_timeout = shutdown_timeout
        self._subscriptions: list[Subscription] = []
        self._stopping = asyncio.Event()
        self._running = False

    def consume(
        self,
        queue: str,
        *,
        group: str = "",
        timeout: float | None = None,
        start: Literal["all", "new"] = "all",
        concurrency: int = 8,
        batch: int = 10,
        lease: int = 30,
        backoff: float | None = 1,
    ) -> Callable[[H], H]:
        """Registers `async def handler(message)`, which receives each message at least once.

        Returning completes the message. An exception fails it; see also `Retry` and `DeadLetter`.
        """
        options = Options(queue, group, concurrency, batch, lease, backoff, start)

        def register(handler: H) -> H:
            self._add(Consumer(options, handler, timeout))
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
        ordered: bool = False,
        repeatable: bool = False,
        decode: Callable[[Any], Any] | None = None,
        contract: Mapping[str, Any] | None = None,
        update_contract: bool = False,
        start: Literal["all", "new"] | None = None,
        pause_after: int = 5,
        concurrency: int = 8,
        batch: int = 10,
        lease: int = 30,
        backoff: float | None = 1,
    ) -> Callable[[Callable[[T, str], Awaitable[ResultId]]], Effect[T]]:
        """Registers `async def handler(data, key)`, which causes an effect and returns its result id.

        Raise `NoEffect` if the provider certainly did nothing. After any other exception the outcome is unknown, and
        the handler is not called again until `Effect.lookup` or an operator finds that the effect did not happen.

        Args:
            timeout: Seconds until a call or a lookup is cancelled.
            grace: Seconds after the timeout in which the provider may still act or its search may lag; 30 by default.
            source: The system that issues the result ids.
            ordered: An unknown outcome blocks its partition instead of being set aside.
            repeatable: The handler is safe to run twice, so no attempt is recorded and every failure is retried.
            decode: Converts the payload before the attempt. If it raises, the message is dead-lettered.
            contract: Further fields of the contract, which is created if the group has none.
            update_contract: Change an existing contract to match these options.
            start: Whether a new group also handles the existing messages. By default it does, with a warning.
            pause_after: Unknown outcomes in a row after which the worker only probes; 0 never pauses.
            concurrency: Partitions processed at the same time.
            batch: Maximum messages per pop.
            lease: Seconds until the messages of a crashed worker are released.
            backoff: First retry delay in seconds; it doubles up to a minute. None uses the queue's retryBackoff.
        """
        options = Options(queue, group, concurrency, batch, lease, backoff)
        requirements = Requirements(timeout, grace, source, ordered, repeatable, contract or {}, update_contract, start)

        def register(handler: Callable[[T, str], Awaitable[ResultId]]) -> Effect[T]:
            effect = Effect(handler)
            self._add(EffectRunner(options, effect, requirements, decode, pause_after))
            return effect

        return register

    def _add(self, subscription: Subscription) -> None:
        queue, group = subscription.options.queue, subscription.options.group
        if self._running:
            raise ConfigurationError("the worker is running; register all handlers before starting it")
        if any((other.options.queue, other.options.group) == (queue, group) for other in self._subscriptions):
            raise ConfigurationError(f"the group {group!r} of {queue!r} already has a handler; use another group")
        self._subscriptions.append(subscription)

    def stop(self) -> None:
        """Starts a graceful shutdown. Call it on the worker's event loop."""
        self._stopping.set()

    async def run(self, *, signals: bool = True) -> None:
        """Runs until `stop`, SIGINT or SIGTERM. Waits out daemon outages, and raises errors that a retry cannot fix."""
        on_main_thread = threading.current_thread() is threading.main_thread()
        with self._stop_on_signals() if signals and on_main_thread else contextlib.nullcontext():
            async with self._session() as session:
                await self._serve(session)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs in the background during an `async with` block. An error of the worker interrupts the block."""
        async with self._session() as session:
            serving = asyncio.create_task(self._serve(session))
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
    async def _session(self) -> AsyncIterator[Session]:
        if self._running:
            raise ConfigurationError("the worker is already running; raise concurrency to process more partitions")
        if not self._subscriptions:
            raise ConfigurationError("the worker has no handlers; register one with worker.effect or worker.consume")
        self._running = True
        try:
            session = Session(self.client._transport, self._stopping)
            for subscription in self._subscriptions:
                await session.until_stopped(subscription.prepare(session))
            yield session
        finally:
            self._running, self._stopping = False, asyncio.Event()
            if self._owns_client:
                await self.client.close()

    async def _serve(self, session: Session) -> None:
        if session.stopping.is_set():
            return
        tasks = [asyncio.create_task(work) for each in self._subscriptions for work in each.tasks(session)]
        try:
            # If one task fails, the others still finish and report their calls.
            await session.until_stopped(asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))
            self.stop()
            _, unfinished = await asyncio.wait(tasks, timeout=self._shutdown_timeout)
        finally:
            self.stop()
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            if isinstance(result, Exception):
                raise result
        if unfinished:
            raise CombError("shutdown_timeout ended before all work was reported; it is recovered when its leases end")

    @contextlib.contextmanager
    def _stop_on_signals(self) -> Iterator[None]:
        loop, active = asyncio.get_running_loop(), _SIGNALLED
        active.append(self)
        if len(active) == 1:

            def stop_all(*_: object) -> None:
                _restore_signals()
                loop.call_soon_threadsafe(log.info, "stopping; send the signal again to exit immediately")
                for worker in active:
                    loop.call_soon_threadsafe(worker.stop)

            for number in (signal.SIGINT, signal.SIGTERM):
                _PREVIOUS_HANDLERS[number] = signal.signal(number, stop_all)
        try:
            yield
        finally:
            active.remove(self)
            if not active:
                _restore_signals()


# A process has one handler per signal, which all running workers share.
_SIGNALLED: list[Worker] = []
_PREVIOUS_HANDLERS: dict[signal.Signals, Any] = {}


def _restore_signals() -> None:
    while _PREVIOUS_HANDLERS:
        number, handler = _PREVIOUS_HANDLERS.popitem()
        signal.signal(number, handler or signal.SIG_DFL)
