"""Workers and the daemon are killed at random while a provider without idempotency loses requests and responses.

The provider's books, the application's paid orders and the ledger must agree. With a prompt lookup, there are also
orders that keep raising or killing their worker, a full neighbouring queue, a pause and rolling restarts. Those workers
have the default concurrency, batch size, circuit breaker and failure budget; only their times are shorter.
"""

import asyncio
import contextlib
import json
import math
import random
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest
from comb_worker import Push, Rejected
from doubles import BROKEN, CRASHED, DECLINED, FATAL, LOST_REQUEST, LOST_RESPONSE, Behaviour, busy
from shop import CONTRACT, CONTROLS, QUEUE, Process, Shop, exit_status, kill, result_ids, supervised, until

WORKERS, CONCURRENCY = 3, 8


@pytest.fixture
def cleanup() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def bad_orders(count: int) -> dict[str, Behaviour]:
    """1 % raise, in runs of up to 25, and two kill the process."""
    run = min(25, max(6, count // 100))
    broken = [first + n for first in range(min(count // 4, 1000), count - run, 100 * run) for n in range(run)]
    return {str(n): BROKEN for n in broken} | {str(n): FATAL for n in (count // 20, count // 2)}


async def push_to_full_queue(shop: Shop, partition: str) -> None:
    while True:
        with contextlib.suppress(Rejected):
            await shop.client.push("full", 0, partition=partition)


async def pause(shop: Shop) -> int:
    """Returns the number of calls that reached the provider during a pause."""
    await shop.client.request("POST", f"{CONTROLS}/pause")
    before = len(shop.provider.calls)
    await shop.drained(states=("processing",))
    calls = len(shop.provider.calls) - before
    await shop.client.request("POST", f"{CONTROLS}/resume")
    return calls


@pytest.mark.parametrize("lags", [False, True], ids=["prompt", "lagging"])
async def test_the_books_equal_the_paid_orders_and_the_ledger(
    shop: Shop,
    lags: bool,
    cleanup: contextlib.ExitStack,
    pytestconfig: pytest.Config,
    capsys: pytest.CaptureFixture[str],
) -> None:
    count, rng = pytestconfig.getoption("orders"), random.Random(pytestconfig.getoption("seed"))
    provider, events, start = shop.provider, Counter[str](), time.monotonic()
    behaviours = {
        "successes": Behaviour(),
        "lost responses": LOST_RESPONSE,
        "lost requests": LOST_REQUEST,
        "late charges": Behaviour(0, charge_after=1),
        "timeouts": Behaviour(respond_when=asyncio.Event()),
        "rate limits": busy(0.05),
    }

    def behave() -> Behaviour:
        (name,) = rng.choices(list(behaviours), [89.5, 5, 2, 1, 0.5, 2])
        events[name] += 1
        return behaviours[name]._replace(lag=rng.uniform(5, 10) if lags and rng.random() < 0.3 else 0)

    def database_fails(order: str) -> bool:
        events["database failures"] += (fails := rng.random() < 0.02)
        return fails

    def start_worker() -> Process:
        options = dict(concurrency=4, contract={"terminal": {"afterAttempts": 100}}) if lags else {}
        return shop.worker(**dict(concurrency=CONCURRENCY, lease=2, timeout=1, grace=3, confirmed=True) | options)

    async def restart(index: int) -> None:
        old, workers[index] = workers[index], start_worker()
        old.terminate()
        await asyncio.sleep(0.01)
        old.terminate()
        assert await exit_status(old) in (0, -15, CRASHED)
        events["graceful restarts"] += 1

    async def produce(first: int, end: int) -> None:
        await shop.client.push_many(
            Push(QUEUE, {"id": str(n)}, partition=str(rng.randrange(24))) for n in range(first, min(end, count))
        )

    async def progress(orders: int) -> None:
        async with asyncio.timeout(120):
            while len(provider.keys) < orders:
                await asyncio.sleep(0.01)

    async def is_recorded(key: str, charge: str) -> bool:
        return charge in result_ids(await shop.client.operation(key))

    provider.default, provider.lookup_fails = behave, lambda: rng.random() < 0.1
    provider.database.fails = database_fails
    bad = {} if lags else bad_orders(count)
    healthy = set(map(str, range(count))) - bad.keys()
    # The bad orders are declined in the end, so that a short run need not wait for their budgets.
    provider.script |= {order: [each] * max(3, count // 200) + [DECLINED] * 100 for order, each in bad.items()}
    if lags:
        provider.script["0"] = [LOST_RESPONSE._replace(lag=math.inf)]  # at least one order is charged twice
    else:
        full = {"queue": "full", "options": {"maxBacklog": {"messages": 1}}}
        await shop.client.request("POST", "/api/v1/configure", full)
        for partition in range(20):
            cleanup.callback(asyncio.create_task(push_to_full_queue(shop, str(partition))).cancel)
    workers, stride = [start_worker() for _ in range(WORKERS)], max(1, min(100, count // 12))
    cleanup.enter_context(supervised(workers, start_worker))
    victims: list[int] = []
    await produce(0, 2 * stride)
    # Kills follow progress instead of time, so that they hit running work on a machine of any speed.
    for first in range(0, count, stride):
        pushing = asyncio.create_task(produce(first + 2 * stride, first + 3 * stride))
        await progress(min(count, first + rng.randint(1, stride)))
        assert all(process.poll() in (None, CRASHED) for process in [shop.daemon, *workers])
        if bad and first == 4 * stride:
            events["calls after the pause"] = await pause(shop)
            assert events["calls after the pause"] <= WORKERS * CONCURRENCY  # their attempts preceded it
        if bad and first // stride % 12 == 8:
            for index in range(WORKERS):
                await restart(index)
        victims = victims or rng.sample(range(4), 4)
        if (victim := victims.pop()) == len(workers):
            kill(shop.daemon)
            shop.start_daemon()
            events["daemon kills"] += 1
        else:
            kill(workers[victim])
            workers[victim] = start_worker()
            events["worker kills"] += 1
        await pushing
    if bad:
        provider.lookup_fails = lambda: False  # after many deliveries, each failure costs a backoff of a minute
    await until(lambda: provider.database.paid.keys() >= healthy, 180)
    events["calls of bad orders"] = sum(order in bad for order in provider.calls)
    provider.script |= {order: [DECLINED] * 100 for order in bad}
    await shop.drained(180)
    await until(lambda: set(provider.charged) >= healthy)
    cleanup.close()
    provider.visible_at = dict.fromkeys(provider.visible_at, 0)
    doubles = {key for key, charges in provider.books.items() if len(charges) > 1}
    assert bool(doubles) == lags
    for key in doubles:
        for charge in provider.books[key]:
            await until(partial(is_recorded, key, charge), 180)
    for worker in workers:
        worker.terminate()
        assert await exit_status(worker) in (0, -15)  # the signal can precede a new worker's handler

    assert set(provider.charged) == healthy
    assert len(provider.books) == len(healthy)
    failed = {provider.keys.pop(order) for order in bad}
    ledger, accepted, after = {}, {}, ""
    while after is not None:
        page = await shop.client.request("GET", f"/api/v1/operations?settled=true&limit=1000&after={after}")
        for operation in page["operations"]:
            if (key := operation["providerKey"]) in failed:
                assert operation["state"] == "terminal_failure", operation
                continue
            assert operation["verdict"] == ("double_effect" if key in doubles else "complete"), operation
            assert "localCommittedAt" in operation and (lags or not operation["anomalies"]), operation
            ledger[key], accepted[key] = result_ids(operation), operation["evidence"]["resultId"]
            events["reconciled"] += "decidedBy" in operation
            events["double effects"] += operation["verdict"] == "double_effect"
        after = page["next"]
    assert ledger == {key: set(charges) for key, charges in provider.books.items()}
    assert provider.database.paid == {order: accepted[key] for order, key in provider.keys.items()}
    assert (await shop.client.request("GET", CONTRACT))["openOperations"] == 0
    letters = (await shop.client.request("GET", "/api/v1/dlq?limit=1000"))["messages"]
    assert sorted(letter["data"]["id"] for letter in letters) == sorted(bad)
    with capsys.disabled():
        totals = {"orders": count, "charges": len(provider.charged), "seconds": round(time.monotonic() - start)}
        print(f"\n{shop.language}: {json.dumps(totals | dict(sorted(events.items())))}")
