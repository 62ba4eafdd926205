"""No way of going back in time repeats an effect, charges a cancelled order or cancels a paid one."""

import json
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import shard_histories
from chained_books import GRACE, charge_of
from chained_shop import ChainedShop
from doubles import DECLINED, LOST_REQUEST, Behaviour, serve
from histories import Player, draw
from shards import deployment_in
from shop import LIBRARIES, kill
from time_travel import TimeTravel

pytestmark = pytest.mark.parametrize("language", LIBRARIES)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "history" in metafunc.fixturenames:
        metafunc.parametrize("history", range(metafunc.config.getoption("histories")))


@pytest.fixture
async def shop(tmp_path: Path, language: str) -> AsyncIterator[ChainedShop]:
    shop = ChainedShop(tmp_path, language)
    async with serve(shop.books.handle) as shop.books.url:
        try:
            await shop.contracts()
            yield shop
        finally:
            print(await shop.report(), shop.log("daemon.log")[-2000:], shop.log()[-2000:], sep="\n", file=sys.stderr)
            await shop.close()
            for path in filter(Path.is_dir, tmp_path.iterdir()):
                shutil.rmtree(path)


@pytest.fixture
def travel(shop: ChainedShop) -> TimeTravel:
    return TimeTravel(shop)


async def back_up_waiting_orders(shop: ChainedShop, travel: TimeTravel, count: int) -> None:
    await shop.start_workers()
    await shop.wait(shop.is_deployed, "the contracts")
    shop.kill_workers()
    # The restart ends the long polls of the killed worker.
    await shop.stop(cleanly=False)
    await shop.start()
    await shop.place(count)
    await travel.back_up("waiting")


async def restore_finished_orders(shop: ChainedShop, travel: TimeTravel) -> None:
    await back_up_waiting_orders(shop, travel, 10)
    await shop.start_workers()
    await shop.finish()
    await travel.restore("waiting")


async def back_up_unknown_outcome(shop: ChainedShop, travel: TimeTravel, retry: Behaviour) -> str:
    """Returns an order whose request was lost. The backup has a commit from after its `callBefore`."""
    shop.books.script[charge_of("o0")] = [LOST_REQUEST, retry]
    shop.books.lookup_fails = lambda: True
    await shop.start_workers()
    (order,) = await shop.place(1)
    await shop.wait(lambda: shop.books.searches, "the first lookup")
    shop.kill_workers()
    await shop.wait(lambda: is_past_call(shop, order), "callBefore")
    await shop.client.push("clock", "later")
    await travel.back_up("unknown")
    shop.books.lookup_fails = lambda: False
    await shop.start_workers()
    return order


async def is_past_call(shop: ChainedShop, order: str) -> bool:
    record = await shop.record(order)
    return record.get("state") == "effect_indeterminate" and "callBefore" not in record["attempt"]


async def test_a_payout_that_a_confirmed_step_pushes_again_is_looked_up(shop: ChainedShop, travel: TimeTravel) -> None:
    await restore_finished_orders(shop, travel)
    await shop.start_workers()
    await shop.finish()
    assert len(shop.books.calls) == 30
    assert len(await shop.operations("queue=payouts&verdict=complete")) == 10


async def test_a_cancelled_payout_that_a_confirmed_step_pushes_again_is_held(
    shop: ChainedShop, travel: TimeTravel
) -> None:
    async def are_held() -> bool:
        assert not payouts & set(books.charged), "a cancelled payout was made"
        records = await shop.operations("queue=payouts&state=effect_indeterminate")
        return sum(record.get("held", False) for record in records) == len(payouts)

    async def marks(queue: str) -> list[str | None]:
        lines = (await shop.combctl("--json", "peek", queue, "--all")).splitlines()
        return [json.loads(line).get("headers", {}).get("comb-in-doubt") for line in lines]

    books, shop.paying.cancels = shop.books, True
    await back_up_waiting_orders(shop, travel, 3)
    payouts = {f"paying.{order}" for order in books.orders}
    books.script |= {payout: [DECLINED] for payout in payouts}
    await shop.start_workers()
    await shop.wait(lambda: len(set(books.cancellations)) == 3, "the cancellations")
    assert await marks("payouts") == [None] * 3
    await travel.restore("waiting")
    await shop.start_workers()
    await shop.wait(are_held, "the payouts to be held")
    await shop.wait(lambda: shop.operations("queue=reminders"), "a delayed message")
    assert await marks("payouts") == ["step"] * 3
    assert set(await marks("reminders")) == {"step"}
    assert "paying" in await shop.groups_with_held_work()
    # Work that is not held waits for the same time after the restore, so its payout shows that this time has passed.
    (order,) = await shop.place(1)
    await shop.wait(lambda: f"paying.{order}" in books.charged, "the payout of a new order")
    assert (await marks("payouts")).count(None) == 1
    assert await are_held()


async def test_work_that_is_released_before_the_workers_start_is_looked_up(
    shop: ChainedShop, travel: TimeTravel
) -> None:
    await restore_finished_orders(shop, travel)
    await shop.release()
    assert not any(contract.get("lostIntervalSince") for contract in await shop.contracts())
    await shop.start_workers()
    await shop.finish()
    assert len(shop.books.calls) == 30


async def test_grace_counts_from_the_restore(shop: ChainedShop, travel: TimeTravel) -> None:
    # The lag has to outlast the worker's reconnection.
    shop.billing.grace = lag = 2 * GRACE
    order = await back_up_unknown_outcome(shop, travel, Behaviour(lag=lag))
    await shop.wait(lambda: charge_of(order) in shop.books.charged, "the retry")
    await travel.restore("unknown", workers=1)
    await shop.release()
    await shop.finish()
    assert shop.books.calls.count(charge_of(order)) == 2


async def test_an_order_whose_retry_was_declined_is_held(shop: ChainedShop, travel: TimeTravel) -> None:
    order = await back_up_unknown_outcome(shop, travel, DECLINED)
    await shop.wait(lambda: order in shop.books.cancelled, "the cancellation")
    await travel.restore("unknown")
    await shop.start_workers()
    await shop.wait(lambda: is_past_call(shop, order), "callBefore")
    # A worker that repeats an attempt looks twice before it, and once after it.
    lookups = shop.books.searches[key := shop.books.keys[charge_of(order)]] + 3
    await shop.wait(lambda: shop.books.searches[key] >= lookups, "three lookups")
    assert (await shop.record(order))["held"]
    await shop.recover()
    assert shop.books.charged == []
    assert (await shop.record(order))["verdict"] == "failed"


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_pending_failed_step_does_not_cancel_an_order_that_was_paid_since(
    shop: ChainedShop, travel: TimeTravel, is_released: bool
) -> None:
    books, charge = shop.books, charge_of("o0")
    books.script[charge], books.cancel_script[charge] = [DECLINED], [(503, "")] * 1000
    await shop.start_workers()
    (order,) = await shop.place(1)
    await shop.wait(lambda: books.cancellations, "the failed step")
    await travel.back_up("pending")
    books.cancel_script.clear()
    await shop.wait(shop.dead_orders, "the dead letter")
    await shop.reopen(order)
    await shop.finish()
    await travel.restore("pending")
    if is_released:
        await shop.release()
    await shop.start_workers()
    await shop.finish()
    assert books.is_paid(order) and not books.cancelled
    assert (await shop.record(order))["verdict"] == "complete"


async def test_status_the_list_and_the_preview_count_the_orders_in_doubt(shop: ChainedShop, travel: TimeTravel) -> None:
    async def check_counts(held: int) -> None:
        problems = json.loads(await shop.combctl("--json", "status", statuses=(1,)))["problems"]
        (problem,) = (each for each in problems if each["code"] == "work_held")
        assert problem["group"] == "billing" and "37" in problem["cause"]
        page = await shop.get("/api/v1/operations?state=effect_indeterminate")
        assert (len(page["operations"]), page.get("undeliveredInDoubt", 0)) == (held, 37 - held)
        preview = ("contracts", "release", "orders", "billing", "--reason=preview", "--dry-run")
        affected = json.loads(await shop.combctl("--json", *preview))["affected"]
        assert (affected["heldOperations"], affected["undeliveredInDoubt"]) == (held, 37 - held)
        assert "37" in await shop.combctl(*preview)

    async def are_held() -> bool:
        return len(await shop.operations("state=effect_indeterminate")) == 37

    await back_up_waiting_orders(shop, travel, 37)
    await travel.restore("waiting")
    await check_counts(held=0)
    await shop.start_workers()
    await shop.wait(are_held, "37 held operations")
    await check_counts(held=37)
    assert shop.books.calls == []
    await shop.recover()
    assert len(shop.books.charged) == 3 * 37


async def test_a_drawn_history(shop: ChainedShop, language: str, history: int, pytestconfig: pytest.Config) -> None:
    # Each library gets other histories.
    seed = pytestconfig.getoption("seed") + history
    number = seed + 1000 * LIBRARIES.index(language)
    actions = draw(number)
    print(f"repeat with: -k drawn_history --language {language} --seed {seed}", *actions, sep="\n")
    shop.books.become_unreliable(number)
    await Player(shop).play(actions)
    assert shop.books.charged and len(shop.books.charged) == len(set(shop.books.charged))


async def test_a_history_of_a_deployment(
    shop: ChainedShop, language: str, history: int, pytestconfig: pytest.Config
) -> None:
    seed = pytestconfig.getoption("seed") + history
    number = seed + 1000 * LIBRARIES.index(language)
    actions = shard_histories.draw(number)
    print(f"repeat with: -k history_of_a_deployment --language {language} --seed {seed}", *actions, sep="\n")
    shop.books.become_unreliable(number)
    kill(shop.daemon)
    async with deployment_in(shop.directory) as deployment:
        await shard_histories.ShardPlayer(shop, deployment).play(actions)
    assert shop.books.charged and len(shop.books.charged) == len(set(shop.books.charged))
