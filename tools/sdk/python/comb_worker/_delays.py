"""Delayed messages, which the daemon keeps as timers until they are due."""

import contextlib
import math
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from urllib.parse import quote

from ._errors import CombError, ConfigurationError, Rejected, Unavailable
from ._messages import GeneratedId, Json, Push, PushResult
from ._shards import MapChanged, Route
from ._spread import ask_shards, failure, responses
from ._transport import Transport, encode, segment

TIMERS_PATH = "/api/v1/timers"
MAX_OPERATIONS = 256
# The daemon rejects far shorter delays. This only prevents an overflow.
MAX_DELAY_SECONDS = 1e12
AMBIGUOUS = "several partitions have a delayed message with this txn"
ELSEWHERE = "a cancel has not withdrawn its message, which waits in another partition; name that one, or none"


def is_delayed(push: Push) -> bool:
    return push.delay is not None or push.at is not None


def push_operation(push: Push) -> Json:
    partition = push.partition or "Default"
    operation = dict(op="push", queue=push.queue, partition=partition, txn=push.transaction_id, data=push.data)
    if push.at:
        return operation | {"at": push.at.isoformat()}
    seconds = push.delay.total_seconds() if isinstance(push.delay, timedelta) else push.delay or 0
    return operation | {"delayMs": math.ceil(min(max(seconds, 0), MAX_DELAY_SECONDS) * 1000)}


def delayed_result(push: Push, item: Json) -> PushResult:
    due = datetime.fromisoformat(item["deliverAt"]) if item.get("deliverAt") else None
    message_id, duplicate = item.get("messageId") or "", item["status"] == "duplicate"
    partition, differs = push.partition or "Default", bool(item.get("payloadDiffers"))
    return PushResult(message_id, str(push.transaction_id), -1, duplicate, differs, partition=partition, deliver_at=due)


def key_prefix(name: str) -> str:
    """The start of the timer keys of the delayed messages with this transaction id, encoded for a URL."""
    return quote(f"push:{name.replace('%', '%25').replace(':', '%3A')}:", safe="")


def _counter(transport: Transport, queue: str, name: str) -> Callable[[Route, float], Awaitable[int]]:
    """A function that counts the delayed messages with this transaction id on a shard."""
    path = f"{TIMERS_PATH}/{segment(queue)}?mode=count&prefix={key_prefix(name)}"

    async def count(route: Route, seconds: float) -> int:
        return int((await transport.request("GET", path, None, retry_for=seconds, route=route))["count"])

    return count


async def warn_if_elsewhere(transport: Transport, queue: str, name: str, asked: int) -> bool:
    """Looks at the other shards of a queue, which the daemon's own warning about a wrong partition cannot see.

    Returns whether all of them have responded.
    """
    plan = transport.map
    if routes := [Route(shard, plan, (queue,)) for shard in plan.rule(queue).shards if shard != asked]:
        with contextlib.suppress(MapChanged):
            counts = await ask_shards(transport, routes, _counter(transport, queue, name), lambda _: True)
            if any(responses(counts).values()):
                transport.warn_once(f"queue {queue!r}: {ELSEWHERE}")
            return len(responses(counts)) == len(routes)
    return not routes


async def _holders(transport: Transport, retry_for: float, routes: list[Route], queue: str, name: str) -> list[Route]:
    """The one shard that has the message pending, or none. A token that may not read gets all shards."""
    count = _counter(transport, queue, name)
    counts = await ask_shards(transport, routes, count, lambda known: any(known.values()), retry_for)
    holders, error = [route for route, count in responses(counts).items() if count], failure(transport, counts)
    if isinstance(error, Rejected) and error.status == 403:
        return routes
    if len(holders) > 1:
        raise Rejected(400, "timers_bad_request", f"{AMBIGUOUS}, so none was cancelled; name the partition")
    if error and not (holders and transport.may_resend(error)):
        raise error from None
    return holders


async def withdraw(transport: Transport, retry_for: float, queue: str, name: str, partition: str | None) -> bool:
    if not (isinstance(name, str) and name):
        raise ConfigurationError(f"the transaction id is {name!r}; pass the string that the message was pushed with")
    name = (name.sent_as if isinstance(name, GeneratedId) else None) or name
    operation = dict(op="withdraw", queue=queue, txn=name) | ({} if partition is None else {"partition": partition})
    body, unanswered = encode({"operations": [operation]}).encode(), list[CombError]()

    async def ask(route: Route, seconds: float) -> bool:
        sent = transport.send("POST", TIMERS_PATH, body, retry_for=seconds, route=route, on_doubt=unanswered.append)
        return bool((await sent)["results"][0]["status"] == "cancelled")

    while True:
        rule = (plan := transport.map).rule(queue)
        shards = rule.shards if partition is None else [rule.owner(partition, name)]
        routes = [Route(shard, plan, (queue,)) for shard in shards]
        with contextlib.suppress(MapChanged):
            if len(routes) > 1:
                routes = await _holders(transport, retry_for, routes, queue, name)
            outcomes = await ask_shards(transport, routes, ask, lambda known: any(known.values()), retry_for)
            break
    cancelled = [route.shard for route, is_cancelled in responses(outcomes).items() if is_cancelled]
    if (error := failure(transport, outcomes)) and not (cancelled and transport.may_resend(error)):
        if cancelled and isinstance(error, Rejected) and error._reason == "ambiguous":
            text = f"{AMBIGUOUS}, and only that on shard {cancelled[0]} is known to be cancelled; name the partition"
            raise Rejected(400, "timers_bad_request", text)
        raise error from None
    if unanswered and not cancelled:
        raise Unavailable(f"{name!r} is not pending, but a request without a response may have cancelled it")
    if partition is not None and not cancelled:
        await warn_if_elsewhere(transport, queue, name, shards[0])
    return bool(cancelled)
