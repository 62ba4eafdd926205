"""The local commit after a confirmed effect, for every library."""

from functools import partial

import pytest
from doubles import DECLINED, LOST_RESPONSE
from shop import CONTRACT, Shop, exit_status, kill, supervised, until


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("confirmed_by", ["lookup", "operator"])
async def test_every_charged_order_is_marked_as_paid(shop: Shop, confirmed_by: str, ordered: bool) -> None:
    shop.provider.script |= {"b": [LOST_RESPONSE], "c": [DECLINED]}
    await shop.push("abcd")
    shop.worker(confirmed=True, ordered=ordered, lookup=confirmed_by == "lookup")
    if confirmed_by == "operator":
        unknown = await shop.reaches("b", "effect_indeterminate")
        await shop.client.step(unknown["id"], "reconcile", outcome="happened", reconciler="on-call", resultId="ch_2")
    await shop.drained()
    assert shop.provider.calls == list("abcd")
    assert shop.provider.database.paid == {"a": "ch_1", "b": "ch_2", "d": "ch_4"}
    for order in "abd":
        assert "localCommittedAt" in await shop.reaches(order)
    assert (await shop.client.request("GET", CONTRACT))["contract"]["localCommit"] == "required"


@pytest.mark.parametrize("repeatable", [False, True])
async def test_a_failing_step_outlasts_the_failure_budget_and_repeats_no_effect(shop: Shop, repeatable: bool) -> None:
    database = shop.provider.database
    database.fails = lambda order: order == "a" and database.writes.count("a") <= 2
    await shop.push("ab")
    shop.worker(confirmed=True, repeatable=repeatable, contract={"terminal": {"afterAttempts": 1}})
    await shop.drained()
    assert (shop.provider.calls, database.paid) == (list("ab"), {"a": "ch_1", "b": "ch_2"})
    assert "secret" not in str(await shop.reaches("a"))
    assert await shop.dead_letters() == []


async def test_a_crash_during_the_step_needs_no_lookup(shop: Shop) -> None:
    database = shop.provider.database
    database.available.clear()
    await shop.push("a")
    worker = shop.worker(confirmed=True, lookup=False, lease=2)
    await until(lambda: database.writes)
    kill(worker)
    assert not (await shop.client.statement(shop.provider.keys["a"]))["complete"]
    database.available.set()
    shop.worker(confirmed=True, lookup=False)
    await shop.drained()
    assert (shop.provider.calls, database.writes) == (["a"], ["a", "a"])
    assert (await shop.client.statement(shop.provider.keys["a"]))["complete"]


async def test_a_step_that_kills_the_process_is_suspended_and_frees_its_partition(shop: Shop) -> None:
    database, start = shop.provider.database, partial(shop.worker, confirmed=True, lease=2)
    database.fatal = {"X"}
    await shop.push("aXb")
    with supervised([start()], start):
        await shop.reaches("b")
        assert database.writes.count("X") <= 3 and "combctl operations commit" in shop.log()
        await shop.client.step(shop.provider.keys["X"], "commit", by="on-call", reason="stored manually")
        await shop.reaches("X")
    assert (shop.provider.calls, await shop.dead_letters()) == (list("aXb"), [])


async def test_a_new_deployment_runs_a_suspended_step(shop: Shop) -> None:
    start = partial(shop.worker, confirmed=True, lease=2, contract={"terminal": {"afterAttempts": 4}})
    shop.provider.database.fatal, workers = {"X"}, [start()]
    await shop.push("X")
    with supervised(workers, start):
        await until(lambda: shop.log().count("keeps killing") >= 3)
    workers[0].terminate()
    await exit_status(workers[0])
    shop.provider.database.fatal = set()
    start()
    await shop.reaches("X")
    assert shop.log().count("keeps killing") < 15 and shop.provider.calls == ["X"]
