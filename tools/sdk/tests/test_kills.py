"""Workers and the daemon are killed at random while a provider without idempotency loses requests and responses."""

import asyncio
import json
import random
import time
from collections import Counter

import pytest
from comb_worker import Push
from doubles import LOST_REQUEST, LOST_RESPONSE, Behaviour, busy
from shop import CONTRACT, QUEUE, Process, Shop, exit_status, kill, until


async def test_the_books_equal_the_ledger(
    shop: Shop, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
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
        return behaviours[name]

    def start_worker() -> Process:
        return shop.worker(concurrency=4, lease=2, timeout=1, grace=3, contract={"terminal": {"afterAttempts": 100}})

    async def produce(first: int, end: int) -> None:
        await shop.client.push_many(
            Push(QUEUE, {"id": str(n)}, partition=str(rng.randrange(24))) for n in range(first, min(end, count))
        )

    async def progress(orders: int) -> None:
        async with asyncio.timeout(120):
            while len(provider.keys) < orders:
                await asyncio.sleep(0.002)

    provider.default, provider.lookup_fails = behave, lambda: rng.random() < 0.1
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
    await until(lambda: len(provider.charged) >= count)
    for worker in workers:
        worker.terminate()
        assert await exit_status(worker) in (0, -15)  # the signal can precede a new worker's handler

    assert Counter(provider.charged) == Counter(map(str, range(count)))
    ledger, after = {}, ""
    while after is not None:
        page = await shop.client.request("GET", f"/api/v1/operations?settled=true&limit=1000&after={after}")
        for operation in page["operations"]:
            assert (operation["verdict"], operation["anomalies"]) == ("complete", []), operation
            ledger[operation["providerKey"]] = [operation["evidence"]["resultId"]]
            events["reconciled"] += "decidedBy" in operation
        after = page["next"]
    assert ledger == provider.books
    assert (await shop.client.request("GET", CONTRACT))["openOperations"] == 0
    assert await shop.dead_letters() == []
    with capsys.disabled():
        totals = {"orders": count, "charges": len(provider.charged), "seconds": round(time.monotonic() - start)}
        print(f"\n{shop.language}: {json.dumps(totals | dict(sorted(events.items())))}")
