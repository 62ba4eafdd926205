"""An effect is not repeated too early, and a double effect is reported, for every library."""

import asyncio
import math
import string
import time

import pytest
from doubles import LOST_RESPONSE, Behaviour, busy
from shop import CONTRACT, Shop, exit_status, kill, result_ids, until

INVISIBLE = LOST_RESPONSE._replace(lag=math.inf)


async def is_double(shop: Shop, order: str) -> bool:
    operation = await shop.client.operation(shop.provider.keys[order])
    return bool(operation["verdict"] == "double_effect" and result_ids(operation) == {"ch_1", "ch_2"})


async def test_a_worker_with_less_grace_does_not_shorten_that_of_another(shop: Shop) -> None:
    shop.worker(timeout=1, grace=5, update_contract=True)
    await shop.push("x")
    await shop.reaches("x")
    shop.worker(timeout=1, grace=0.1, update_contract=True, contract={"requiredEffect": "older"})

    async def updated_contract() -> dict[str, object] | None:
        contract = (await shop.client.request("GET", CONTRACT))["contract"]
        return contract if contract["requiredEffect"] == "older" else None

    assert (await until(updated_contract))["attemptMaxSeconds"] == 7


async def test_a_worker_keeps_its_grace_if_the_contract_shrinks(shop: Shop) -> None:
    shop.worker(timeout=1, grace=5)
    await shop.push("x")
    await shop.reaches("x")
    contract = (await shop.client.request("GET", CONTRACT))["contract"]
    await shop.client.request("PUT", CONTRACT, contract | {"attemptMaxSeconds": 2})
    shop.provider.script["a"] = [LOST_RESPONSE._replace(lag=4.5)]
    await shop.push("a")
    await shop.reaches("a")
    assert shop.provider.calls == list("xa")


async def test_a_charge_that_appears_before_the_repeat_is_not_repeated(shop: Shop) -> None:
    shop.provider.script["a"] = [INVISIBLE]
    await shop.push("a")
    worker = shop.worker(timeout=1, grace=0, lookup=False)
    unknown = await shop.reaches("a", "effect_indeterminate")
    worker.terminate()
    await exit_status(worker)

    async def deadline_passed() -> bool:
        return "callBefore" not in (await shop.client.operation(unknown["id"]))["attempt"]

    await until(deadline_passed)
    await shop.client.step(unknown["id"], "reconcile", outcome="did_not_happen", reconciler="on-call")
    shop.provider.visible_at["ch_1"] = 0
    shop.provider.lookup_fails = lambda: shop.provider.lookups == 1
    shop.worker(timeout=1, grace=0, confirmed=True, update_contract=True)
    assert (await shop.reaches("a"))["verdict"] == "complete"
    assert shop.provider.calls == ["a"]
    assert shop.provider.database.paid == {"a": "ch_1"}


async def test_a_charge_that_appears_during_the_repeat_is_a_double(shop: Shop) -> None:

    def second_call() -> Behaviour:
        shop.provider.visible_at["ch_1"] = 0
        return Behaviour()

    shop.provider.script["a"], shop.provider.default = [INVISIBLE], second_call
    await shop.push("a")
    shop.worker(timeout=1, grace=0)
    await shop.reaches("a")
    assert await is_double(shop, "a")
    assert "double effect" in shop.log()


async def test_a_charge_that_appears_after_the_repeat_is_reported_by_another_worker(shop: Shop) -> None:
    shop.provider.script["a"] = [INVISIBLE]
    await shop.push("a")
    worker = shop.worker(timeout=1, grace=0)
    assert (await shop.reaches("a"))["verdict"] == "complete"
    kill(worker)
    shop.provider.visible_at["ch_1"] = 0
    shop.worker(timeout=1, grace=0)
    await until(lambda: is_double(shop, "a"))


@pytest.mark.parametrize("repeated", [False, True])
async def test_a_result_that_arrives_after_the_timeout_is_recorded(shop: Shop, repeated: bool) -> None:
    shop.provider.script["a"] = [Behaviour(respond_when=(respond := asyncio.Event()), lag=math.inf)]
    await shop.push("a")
    shop.worker(timeout=1, grace=0, style="background", lookup=repeated, confirmed=True)
    await shop.reaches("a", "acknowledged" if repeated else "effect_indeterminate")
    respond.set()
    if repeated:
        await until(lambda: is_double(shop, "a"))
    else:
        await shop.reaches("a")
        assert shop.provider.database.paid == {"a": "ch_1"}


async def test_a_broken_handler_pauses_and_probes_until_it_works(shop: Shop) -> None:
    shop.provider.default = lambda: Behaviour(500, charge_after=None)
    for partition in range(5):
        await shop.push(string.ascii_letters[partition:50:5], str(partition))
    start = time.monotonic()
    shop.worker(lookup=False, concurrency=3)
    await until(lambda: "one message in 4" in shop.log())
    # Five calls open the breaker, two may run beside the last of them, and two probes follow.
    broken = len(shop.provider.calls)
    assert 7 <= broken <= 10 and time.monotonic() - start >= 3
    shop.provider.default = Behaviour
    await until(lambda: len(shop.provider.charged) == 50 - broken)
    assert len(await shop.operations("state=effect_indeterminate")) == broken
    assert await shop.dead_letters() == []


async def test_one_worker_at_a_time_looks_up_an_operation(shop: Shop) -> None:
    shop.provider.script["a"] = [LOST_RESPONSE]
    shop.provider.lookup_delay = 4
    await shop.push("a")
    worker = shop.worker(lookup=False)
    await shop.reaches("a", "effect_indeterminate")
    kill(worker)
    workers = [shop.worker() for _ in range(3)]
    await shop.reaches("a")
    await asyncio.sleep(1)
    assert shop.provider.lookups == 1 and all(worker.poll() is None for worker in workers)


@pytest.mark.parametrize("repeatable", [False, True])
async def test_a_postponement_spares_the_failure_budget_until_its_own_limit(shop: Shop, repeatable: bool) -> None:
    shop.provider.script |= {"a": [busy(0.01)] * 4, "b": [busy(6)] * 2}
    await shop.push("a", "1")
    await shop.push("b", "2")
    contract = {"terminal": {"afterAttempts": 2}, "postponement": {"maxSeconds": "5s"}}
    shop.worker(repeatable=repeatable, contract=contract)
    assert (await shop.reaches("a"))["failures"] == 0
    expired = await shop.reaches("b", "terminal_failure")
    assert expired["reason"].startswith("postponement_expired") and expired["verdict"] == "failed"
    await until(shop.dead_letters)
