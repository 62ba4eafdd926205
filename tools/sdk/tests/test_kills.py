"""Workers and the daemon are killed at random while a provider without idempotency loses requests and responses.

The provider's books, the application's paid orders and the ledger must agree.
"""

import asyncio
import json
import math
import random
import time
from collections import Counter
from functools import partial

import pytest
from comb_worker import Push
from doubles import LOST_REQUEST, LOST_RESPONSE, Behaviour, busy
from shop import CONTRACT, QUEUE, Process, Shop, exit_status, kill, result_ids, until


@pytest.mark.parametrize("lags", [False, True], ids=["prompt", "lagging"])
async def test_the_books_equal_the_paid_orders_and_the_ledger(
    shop: Shop, lags: bool, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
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
        contract = {"terminal": {"afterAttempts": 100}}
        return shop.worker(concurrency=4, lease=2, timeout=1, grace=3, confirmed=True, contract=contract)

    async def produce(first: int, end: int) -> None:
        await shop.client.push_many(
            Push(QUEUE, {"id": str(n)}, partition=str(rng.randrange(24))) for n in range(first, min(end, count))
        )

    async def progress(orders: int) -> None:
        async with asyncio.timeout(120):
            while len(provider.keys) < orders:
                await asyncio.sleep(0.002)

    async def is_recorded(key: str, charge: str) -> bool:
        return charge in result_ids(await shop.client.operation(key))

    provider.default, provider.lookup_fails = behave, lambda: rng.random() < 0.1
    provider.database.fails = database_fails
    if lags:
        provider.script["0"] = [LOST_RESPONSE._replace(lag=math.inf)]  # at least one order is charged twice
    workers, stride = [start_worker() for _ in range(3)], max(1, min(100, count // 12))
    victims: list[int] = []
    await produce(0, 2 * stride)
    # Kills follow progress instead of time, so that they hit running work on a machine of any speed.
    for first in range(0, count, stride):
        pushing = asyncio.create_task(produce(first + 2 * stride, first + 3 * stride))
        await progress(min(count, first + rng.randint(1, stride)))
        assert all(process.poll() is None for process in [shop.daemon, *workers])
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
    await shop.drained(180)
    await until(lambda: len(set(provider.charged)) >= count)
    provider.visible_at = dict.fromkeys(provider.visible_at, 0)
    doubles = {key for key, charges in provider.books.items() if len(charges) > 1}
    assert bool(doubles) == lags
    for key in doubles:
        for charge in provider.books[key]:
            await until(partial(is_recorded, key, charge), 180)
    for worker in workers:
        worker.terminate()
        assert await exit_status(worker) in (0, -15)  # the signal can precede a new worker's handler

    assert set(provider.charged) == set(map(str, range(count)))
    assert len(provider.books) == count
    ledger, accepted, after = {}, {}, ""
    while after is not None:
        page = await shop.client.request("GET", f"/api/v1/operations?settled=true&limit=1000&after={after}")
        for operation in page["operations"]:
            key = operation["providerKey"]
            assert operation["verdict"] == ("double_effect" if key in doubles else "complete"), operation
            assert "localCommittedAt" in operation and (lags or not operation["anomalies"]), operation
            ledger[key], accepted[key] = result_ids(operation), operation["evidence"]["resultId"]
            events["reconciled"] += "decidedBy" in operation
            events["double effects"] += operation["verdict"] == "double_effect"
        after = page["next"]
    assert ledger == {key: set(charges) for key, charges in provider.books.items()}
    assert provider.database.paid == {order: accepted[key] for order, key in provider.keys.items()}
    assert (await shop.client.request("GET", CONTRACT))["openOperations"] == 0
    assert await shop.dead_letters() == []
    with capsys.disabled():
        totals = {"orders": count, "charges": len(provider.charged), "seconds": round(time.monotonic() - start)}
        print(f"\n{shop.language}: {json.dumps(totals | dict(sorted(events.items())))}")
