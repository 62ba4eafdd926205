"""The client for programs without an event loop.

It runs the coroutines of `Client` over a transport that blocks instead of suspending, so each ends in its first step.
"""

import inspect
import os
import ssl
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextvars import ContextVar, copy_context
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Self, TypeVar, cast

from ._claim import Claim
from ._client import Client, File
from ._connections import Connections, exchange, interrupt
from ._delays import is_delayed
from ._errors import CombError, ConfigurationError
from ._http import Response
from ._messages import AckResult, AckStatus, Json, Message, Push, PushResult, ResultId
from ._nodes import Nodes
from ._producer import BlockingProducer, Stored
from ._transport import CONNECT_SECONDS, Token, Transport

T = TypeVar("T")

_is_pushing = ContextVar("is_pushing", default=False)


def _complete(work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    work.close()
    raise ConfigurationError("the token function is asynchronous; give BlockingClient a plain function")


class _BlockingTransport(Transport):
    def __init__(self, urls: Sequence[str] | None, token: Token | None, tls: ssl.SSLContext | None) -> None:
        super().__init__(urls, token, tls)
        self._connections = Connections(tls)

    async def close(self) -> None:
        await super().close()
        self._connections.close()

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def _concurrently(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        return [future.result() for future in [self.start(work) for work in works]]

    def start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        def run() -> None:
            try:
                future.set_result(_complete(work))
            except BaseException as error:
                future.set_exception(error)

        (future := Future[T]()).set_running_or_notify_cancel()
        try:
            threading.Thread(target=copy_context().run, args=[run], daemon=True).start()
        except RuntimeError:  # no thread can start, for example at exit
            run()
        return future

    async def wait(self, jobs: Collection[Any], seconds: float | None) -> None:
        wait(jobs, seconds, FIRST_COMPLETED)

    async def _exchange(self, method: str, nodes: Nodes, base: str, request: bytes, timeout: float) -> Response:
        try:
            with (
                self._connections.to(base, min(CONNECT_SECONDS, timeout)) as connection,
                nodes.request_to(base, partial(interrupt, connection)),
            ):
                return exchange(connection, method, request, timeout)
        except OSError as error:
            if isinstance(error, TimeoutError):  # the idle connections are probably dead too
                self._connections.close()
            raise self._failure(nodes, base, error, isinstance(error, ConnectionRefusedError)) from None


class _Client(Client):
    _transport_type = _BlockingTransport

    async def _store(self, pushes: list[Push], context: Mapping[str, str]) -> list[Stored]:
        producers = self._producers[delayed := is_delayed(pushes[0])]
        create, process = partial(BlockingProducer, self._transport, self._retry_for, delayed), os.getpid()
        if _is_pushing.get():
            # A signal or log handler must not wait for the push that it has interrupted.
            return await create().store(pushes, context)
        try:
            _is_pushing.set(True)
            producer = producers.get(process) or producers.setdefault(process, create())
            return await producer.store(pushes, context)
        except BaseException as error:
            if not isinstance(error, CombError):
                # A signal handler can raise in the middle of an update of the schedule.
                producers.pop(process, None)
            raise
        finally:
            _is_pushing.set(False)


class BlockingClaim:
    """`Claim` without `await`."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim
        self.operation, self.reference = claim.operation, claim.reference

    def attempt(self) -> Json:
        """Announces this claim's one call. Make it only after this has returned."""
        return _complete(self._claim.attempt())

    def confirm(self, result_id: ResultId, source: str | None = None) -> Json:
        """Records that the effect happened."""
        return _complete(self._claim.confirm(result_id, source))

    def deny(self, reason: str) -> Json:
        """Records that the attempt certainly had no effect."""
        return _complete(self._claim.deny(reason))

    def unknown(self, reason: str) -> Json:
        """Records that the attempt may have had an effect."""
        return _complete(self._claim.unknown(reason))


class BlockingClient:
    """`Client` without `await`. One instance serves all threads, and stays usable on both sides of a fork.

    Closing it is optional. A call that involves several shards uses a thread for each.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token: str | Callable[[], str] | None = None,
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        retry_for: float = 30,
    ) -> None:
        if inspect.iscoroutinefunction(token):
            raise ConfigurationError("the token function is asynchronous; give BlockingClient a plain function")
        options: Json = dict(token=token, ca_file=ca_file, cert_file=cert_file, key_file=key_file, retry_for=retry_for)
        self._client = _Client(url, **options)
        self._asynchronous = partial(Client, url, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def url(self) -> str:
        """The URL in use. In a cluster it follows the leader."""
        return self._client.url

    def close(self) -> None:
        """Closes the idle connections, as garbage collection does. A later request opens new ones."""
        _complete(self._client.close())

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route and returns its JSON. `path` is URL-encoded, and the request must be safe to resend."""
        return _complete(self._client.request(method, path, body))

    def push(
        self,
        queue: str,
        data: Any,
        *,
        partition: str = "Default",
        transaction_id: str | None = None,
        headers: Mapping[str, str] | None = None,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
    ) -> PushResult:
        """Stores a message durably. `transaction_id` identifies it for deduplication and as an operation.

        With `delay` in seconds, or `at`, the message joins its queue at that time, unless `cancel` removes it.
        """
        options: Json = dict(partition=partition, transaction_id=transaction_id, headers=headers, delay=delay, at=at)
        return _complete(self._client.push(queue, data, **options))

    def push_many(self, messages: Iterable[Push]) -> list[PushResult]:
        """Stores messages with one request. Those for the same partition are stored atomically and in order.

        Each shard and the delayed messages have requests of their own, so see the `results` of an error.
        """
        return _complete(self._client.push_many(messages))

    def cancel(self, queue: str, transaction_id: str, partition: str | None = None) -> bool:
        """Cancels a delayed message, in any partition by default. Returns False if none with this id was pending.

        Raises `Unavailable` if it is not pending after a request without a response, which may have cancelled it.
        """
        return _complete(self._client.cancel(queue, transaction_id, partition))

    def pop(
        self, queue: str, *, group: str = "", batch: int = 1, wait: float = 0, lease: int = 0, reserve: bool = False
    ) -> list[Message]:
        """Leases messages, waiting up to `wait` seconds. Unlike a worker, it does not renew the lease."""
        return _complete(self._client.pop(queue, group=group, batch=batch, wait=wait, lease=lease, reserve=reserve))

    def ack(self, message: Message, status: AckStatus = "completed", *, error: str | None = None) -> AckResult:
        """Acknowledges a message from `pop`. Check the result's `success`."""
        return _complete(self._client.ack(message, status, error=error))

    def step(self, key: str, step: str, **fields: object) -> Json:
        """Applies a step such as `reconcile` to the operation with this provider key, and returns the operation."""
        return _complete(self._client.step(key, step, **fields))

    def claim(self, key: str, seconds: int = 60) -> BlockingClaim:
        """Takes over the handed-off operation with this provider key for `seconds`."""
        return BlockingClaim(_complete(self._client.claim(key, seconds)))

    def operation(self, key: str) -> Json:
        """The record of the operation with this provider key."""
        return _complete(self._client.operation(key))

    def statement(self, key: str) -> Json:
        """The proof that an operation is complete, or what is missing."""
        return _complete(self._client.statement(key))
