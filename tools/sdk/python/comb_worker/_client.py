"""Individual requests to the daemon."""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Self, cast

from ._calls import with_doubt
from ._claim import Claim
from ._delays import MAX_OPERATIONS, is_delayed, withdraw
from ._errors import CombError, ConfigurationError, Rejected, Unavailable, check_seconds
from ._messages import AckResult, AckStatus, Json, Message, Push, PushResult, ack_item, generated_id
from ._pops import Pops
from ._producer import AsyncProducer, Producer, Stored
from ._shards import Route, shard_of_partition
from ._spread import find_operation
from ._tracing import is_active, sending
from ._transport import AsyncTransport, Token, Transport, forget_closed_loops, log, segment

File = str | os.PathLike[str]

FAILURES = ("failed", "retry", "dlq")
# With the other names that the daemon has for "completed".
ACK_STATUSES = (*FAILURES, "completed", "success", "acked", "ok", None)
WRITE_PATHS = ("/api/v1/push", "/api/v1/transaction", "/api/v1/kv")


def _repeats_when_resent(body: object) -> bool:
    """Whether a push, a transaction or a batch of keys has a part that a resend repeats, and no guard."""

    def listed(parent: object, *names: str) -> list[Json]:
        lists = [parent.get(name) for name in names] if isinstance(parent, dict) else [parent]
        return [it for each in lists if isinstance(each, list | tuple) for it in each if isinstance(it, dict)]

    operations = listed(body, "operations", "kv")
    items = [item for parent in (body, *operations) for item in listed(parent, "items")]
    ids = [bool(item.get("transactionId")) for item in items if "queue" in item]
    # In a transaction, one duplicate rolls back everything.
    is_guarded = any(it.get("required") for it in operations) or (operations and any(ids))
    return not is_guarded and (not all(ids) or any(it.get("op") == "incr" for it in operations))


def _give_up(error: CombError) -> None:
    if not error._is_unsent:
        raise Unavailable(
            f"{error}; the request may have been applied, and a resend would repeat a push or an incr, so give each "
            "push a transactionId, or guard the request with a required putIfAbsent"
        )


def _tls_context(ca_file: File | None, cert_file: File | None, key_file: File | None) -> ssl.SSLContext | None:
    if key_file and not cert_file:
        raise ConfigurationError("key_file is set without cert_file; pass both")
    if not (ca_file or cert_file):
        return None
    try:
        context = ssl.create_default_context(cafile=ca_file)
        if cert_file:
            context.load_cert_chain(cert_file, key_file)
    except OSError as error:
        files = ", ".join(str(file) for file in (ca_file, cert_file, key_file) if file)
        raise ConfigurationError(f"cannot load {files}: {error}; pass readable PEM files") from error
    return context


def _token_from_environment() -> Token | None:
    token, path = os.environ.get("COMB_TOKEN"), os.environ.get("COMB_TOKEN_FILE")
    if token or not path:
        return token or None
    read = partial(Path(path).read_text, "utf-8")
    try:
        read()
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(f"cannot read COMB_TOKEN_FILE: {error}; name a readable UTF-8 file") from None
    return read


class Client:
    """A connection pool for a daemon, a cluster or all shards. Use it with `async with`, or call `close`.

    `url` (default: COMB_URL, or the local daemon) is one address, or those of a cluster. `token` (default:
    COMB_TOKEN) is a string, or a function that is called for each request. `ca_file` (default: COMB_CA_CERT) replaces
    the system's certificate authorities. A request that fails temporarily is resent for `retry_for` seconds.

    A 401 is retried if the token comes from a function or a file, or if only some shards send it. A token function is
    called for each push in the caller's context, and only calls with the same token share a request, so cache the
    token.

    A response that is not Comb's, such as a proxy's 404, a redirect or a maintenance page, is an error until the client
    has reached the daemon, and an outage after that. A proxy's 413, 414 or 431 is always an error.

    With several URLs, the client reads `/health` from each every two seconds while it is in use. It sends to the
    leader, or to a follower if the leader is not listed, and tries the next node after a refused connection or a 5xx.
    If a leader hangs and another node takes over, the client abandons its requests, including long polls, and resends
    them. The attribute `url` is the node in use.

    With shards, the client checks its first map with other shards, and follows new rules and moved shards. It rejects
    the map of another deployment or of a restored copy, and an `http` URL if its own are `https`. A shard counts as
    down while it is inactive, or rejects a token that the others accept. A call that can do without a shard waits 2
    seconds for it, or half a second if it has failed before. Such calls are `cancel`, `pop`, requests for an operation,
    creating a queue and starting a worker. If no shard has the message or operation and one is down, the error is
    `Unavailable`.
    """

    _transport_type: ClassVar[type[Transport]] = AsyncTransport

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token: Token | None = None,
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        retry_for: float = 30,
    ) -> None:
        check_seconds("retry_for", retry_for, 0)
        self._transport = self._transport_type(
            url,
            token or _token_from_environment(),
            _tls_context(
                ca_file or os.environ.get("COMB_CA_CERT") or None,
                cert_file or os.environ.get("COMB_CLIENT_CERT") or None,
                key_file or os.environ.get("COMB_CLIENT_KEY") or None,
            ),
        )
        self._retry_for = retry_for
        self._has_warned_of_restore = False
        self._pops = Pops(self._transport, retry_for)
        self._producers: dict[bool, dict[Any, Producer]] = {False: {}, True: {}}
        """By whether they send delayed messages, and then by event loop, or for a blocking client by process."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def url(self) -> str:
        """The URL in use. In a cluster it follows the leader."""
        deployment = self._transport.deployment
        return deployment.nodes(known := deployment.map, known.addressee(deployment.home)).current

    async def close(self) -> None:
        """Closes the connections. A later request opens new ones."""
        await self._transport.close()

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route and returns its JSON. `path` is URL-encoded, and the request must be safe to resend.

        A push without a transaction id or an `incr` is not resent after a lost response, unless a required operation
        guards it. The call then raises.

        The request goes to the shard at the configured URLs, and to the owner if that shard names another one.
        """
        if not path.startswith("/"):
            raise ConfigurationError(f"the path {path!r} must start with a slash")
        is_unsafe = method.upper() == "POST" and path.partition("?")[0] in WRITE_PATHS and _repeats_when_resent(body)
        send = partial(self._transport.request, method, path, body, on_doubt=_give_up if is_unsafe else None)
        shard, asked = None, set[int | None]()
        while True:
            try:
                return await send(retry_for=self._retry_for, route=Route(shard, follows=True))
            except Rejected as error:
                asked.add(shard)
                if (shard := (error._redirection or {}).get("owner", {}).get("shard")) in asked:
                    raise

    async def push(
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

        If the id is known with other data, this raises `Rejected` with the code `payload_differs`.
        Concurrent calls share requests. Those for one partition are stored in the order in which they started.
        With `delay` in seconds, or `at`, the message joins its queue at that time, unless `cancel` removes it.

        A generated transaction id is a UUIDv7. For a spread queue it starts with the routing key, such as
        `{customer-9}`. After a lost response the result is a duplicate, or a second message if the queue has
        `dedupWindowSeconds: 0`. A cancelled call that was already sent may be stored, but is not resent. If nothing
        responds, `Unavailable` is raised at the latest 33 seconds per URL after `retry_for`.

        A call that meets a full backlog or quota is resent for `retry_for` seconds, and delays only later calls for its
        partitions. One that exceeds the whole limit fails at once. The order of calls holds within one event loop.

        `at` needs a time zone and follows the daemon's clock; a past time is due at once. The result of a delayed push
        has `deliver_at`, the requested partition and the offset -1. At the daemon's `timers.memory_bytes`, a delayed
        push raises `Rejected` with the code `timers_quota_exceeded`.
        """
        name = generated_id() if transaction_id is None else transaction_id
        push = Push(queue, data, partition=partition, transaction_id=name, headers=headers or {}, delay=delay, at=at)
        return (await self.push_many([push]))[0]

    async def push_many(self, messages: Iterable[Push]) -> list[PushResult]:
        """Stores messages with one request. Those for the same partition are stored atomically and in order.

        Each shard and the delayed messages have requests of their own, so see the `results` of an error.

        Immediate messages are stored first, and then delayed ones in requests of up to 256. After an error, repeat the
        call with the same transaction ids.
        """
        if not (pushes := list(map(with_doubt, messages))):
            return []
        for push in pushes:
            if not push.transaction_id:
                raise ConfigurationError("a transaction id is empty; omit it to have one generated")
        if not is_active():
            return await self._store_all(pushes, {})
        stored: list[PushResult] = []
        with sending(pushes, self.url, stored) as context:
            stored += await self._store_all(pushes, context)
        return stored

    async def cancel(self, queue: str, transaction_id: str, partition: str | None = None) -> bool:
        """Cancels a delayed message, in any partition by default. Returns False if none with this id was pending.

        Raises `Unavailable` if it is not pending after a request without a response, which may have cancelled it.

        The call is rejected if several partitions or shards have the id. A copy on a shard that is down is not noticed.
        A `write-only` token cannot read the shards first, so it cancels on each shard that has the id in one partition.
        """
        return await withdraw(self._transport, self._retry_for, queue, transaction_id, partition)

    async def _store_all(self, pushes: list[Push], context: Mapping[str, str]) -> list[PushResult]:
        # The immediate messages go first, to keep their position among concurrent calls.
        immediate: list[int] = []
        delayed: list[int] = []
        for index, push in enumerate(pushes):
            (delayed if is_delayed(push) else immediate).append(index)
        parts = [immediate] if immediate else []
        for first in range(0, len(delayed), MAX_OPERATIONS):
            parts.append(delayed[first : first + MAX_OPERATIONS])
        results: list[PushResult | None] = [None] * len(pushes)
        differing: list[Push] = []
        for indexes in parts:
            error: CombError | None = None
            outcomes = await self._store([pushes[index] for index in indexes] if delayed else pushes, context)
            for index, outcome in zip(indexes, outcomes, strict=True):
                if isinstance(outcome, CombError):
                    error = error or outcome
                elif outcome.payload_differs:
                    differing.append(pushes[index])
                else:
                    results[index] = outcome
            if error:
                error.results = results
                raise error
        if differing:
            text = f"{differing[0].queue!r} already has the transaction id {differing[0].transaction_id!r}"
            error = Rejected(409, "payload_differs", f"{text} with other data; give each message its own id")
            error.results = results
            raise error
        return cast("list[PushResult]", results)

    def _store(self, pushes: list[Push], context: Mapping[str, str]) -> Awaitable[list[Stored]]:
        producers = self._producers[delayed := is_delayed(pushes[0])]
        if (loop := asyncio.get_running_loop()) not in producers:
            forget_closed_loops(producers)
            producers[loop] = AsyncProducer(self._transport, self._retry_for, delayed)
        return producers[loop].store(pushes, context)

    async def pop(
        self, queue: str, *, group: str = "", batch: int = 1, wait: float = 0, lease: int = 0, reserve: bool = False
    ) -> list[Message]:
        """Leases messages, waiting up to `wait` seconds. Unlike a worker, it does not renew the lease.

        With shards, it returns the messages of one shard. If a skipped shard delivers messages later, the client
        returns them to the queue.
        """
        response = await self._pops.pop(queue, group, batch, wait, lease, reserve)
        return Message.parse_all(response, queue)

    async def ack(self, message: Message, status: AckStatus = "completed", *, error: str | None = None) -> AckResult:
        """Acknowledges a message from `pop`. Check the result's `success`."""
        if status not in ACK_STATUSES:
            raise ConfigurationError(f"the ack status {status!r} is unknown; use completed, failed, retry or dlq")
        if error and status not in FAILURES:
            raise ConfigurationError("an ack with an error would complete the message; pass the status 'failed'")
        body = {"consumerGroup": message.group, **ack_item(message, status, error)}
        (result,) = await self._post(Route(shard_of_partition(message.partition_id)), "/api/v1/ack", body)
        return AckResult(result["success"], result["error"])

    async def step(self, key: str, step: str, **fields: object) -> Json:
        """Applies a step such as `reconcile` to the operation with this provider key, and returns the operation."""
        return (await self._find("POST", f"{segment(key)}/{segment(step)}", fields))[1]

    async def claim(self, key: str, seconds: int = 60) -> Claim:
        """Takes over the handed-off operation with this provider key for `seconds`.

        It is rejected with `reserved` until the handoff is recorded, and while another claim lasts. If the claim's
        `operation` has `lookupFirst`, ask the provider before `attempt`, and confirm what you find. Finding nothing
        counts only once `secondsSinceRestore` has reached the effect's `timeout + grace`.
        """
        route, operation = await self._find("POST", f"{segment(key)}/claim", {"seconds": seconds})
        if "lookupFirst" in operation and not self._has_warned_of_restore:
            self._has_warned_of_restore = True
            log.warning(
                "the daemon was restored or lost power, so a relay may repeat work that it has lost; "
                "while a claimed operation has lookupFirst, ask the provider for its key before the attempt"
            )

        async def step(key: str, step: str, **fields: object) -> Json:
            return cast(Json, await self._post(route, f"/api/v1/operations/{segment(key)}/{step}", fields))

        return Claim(operation, step)

    async def operation(self, key: str) -> Json:
        """The record of the operation with this provider key."""
        return (await self._find("GET", segment(key)))[1]

    async def statement(self, key: str) -> Json:
        """The proof that an operation is complete, or what is missing."""
        return (await self._find("GET", f"{segment(key)}/statement"))[1]

    async def _find(self, method: str, path: str, body: object = None) -> tuple[Route, Json]:
        return await find_operation(self._transport, method, f"/api/v1/operations/{path}", body, self._retry_for)

    async def _post(self, route: Route, path: str, body: object) -> Any:
        return await self._transport.request("POST", path, body, retry_for=self._retry_for, route=route)
