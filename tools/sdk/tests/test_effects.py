"""Outcomes, reconciliation and contracts, for every library."""

import asyncio
import string
import time

import pytest
from doubles import DECLINED, LOST_RESPONSE, Behaviour, Proxy, busy
from shop import CONTRACT, GROUP, QUEUE, Shop, exit_status, until


@pytest.mark.parametrize(
    ("orders", "batch", "repeatable", "requests"),
    [(1, 10, False, 3), (50, 1, False, 101), (50, 10, False, 56), (50, 10, True, 6)],
)
async def test_durable_round_trips(
    shop: Shop, proxy: Proxy, orders: int, batch: int, repeatable: bool, requests: int
) -> None:
    await shop.client.request("PUT", CONTRACT, {"attempt": "optional", "attemptMaxSeconds": 200})
    await shop.push(string.ascii_letters[:orders])
    started, worker = time.monotonic(), shop.worker(batch=batch, repeatable=repeatable)
    await shop.drained()
    worker.terminate()
    assert await exit_status(worker) == 0
    assert shop.provider.charged == list(string.ascii_letters[:orders])
    # One more registers the worker. If the machine is slow, finished work is reported before the end of its batch.
    assert proxy.writes - proxy.acks_without_pop == requests + 1
    assert proxy.acks_without_pop <= (0 if min(orders, batch) == 1 else (time.monotonic() - started) / 0.1)


async def test_unknown_outcomes_do_not_hold_the_batch_and_are_not_repeated(shop: Shop) -> None:
    shop.provider.script |= {"a": [LOST_RESPONSE], "c": [Behaviour(418)], "e": [Behaviour(500, "card=secret")]}
    await shop.push("abcdef")
    shop.worker(lookup=False, batch=2)
    await shop.reaches("f")
    for order in "ace":
        assert "secret" not in str(await shop.reaches(order, "effect_indeterminate"))
    shop.worker(source="payments")
    await shop.drained()
    assert shop.provider.calls == list("abcdef")
    assert (await shop.reaches("a"))["evidence"]["source"] == "payments"


async def test_a_lookup_that_started_before_the_deadline_does_not_prove_absence(shop: Shop) -> None:
    await shop.client.request("PUT", CONTRACT, {"attemptMaxSeconds": 4})
    shop.provider.script["a"] = [Behaviour(0, charge_after=3, respond_when=(fail := asyncio.Event()))]
    shop.provider.lookup_delay = 2.5
    await shop.push("a")
    shop.worker(timeout=3.5, grace=0)
    await until(lambda: shop.provider.calls)
    await asyncio.sleep(2)
    fail.set()
    await until(lambda: shop.provider.lookups)
    shop.provider.lookup_delay = 0
    await shop.drained()
    assert shop.provider.calls == ["a"]


async def test_absence_does_not_overrule_a_sign_that_the_effect_happened(shop: Shop) -> None:
    await shop.client.request("PUT", CONTRACT, {"attemptMaxSeconds": 3, "indeterminate": {"order": "park"}})
    await shop.push("xabc")
    (message,) = await shop.client.pop(QUEUE, group=GROUP, lease=1)
    assert not (await shop.client.ack(message)).success
    for order, result in zip("abc", ["", '{"id":1}', "é" * 200], strict=True):
        shop.provider.script[order] = [Behaviour(text=result, charge_after=None)]
    shop.worker(timeout=2, grace=0)
    await shop.reaches("c", "effect_indeterminate")
    keys = [message.operation["id"], *shop.provider.keys.values()]
    await until(lambda: all(any(k in s and "manually" in s for s in shop.log().splitlines()) for k in keys))
    assert shop.provider.calls == list("abc")


async def test_no_effect_is_retried_in_order_until_it_is_permanent_or_the_budget_ends(shop: Shop) -> None:
    shop.provider.script |= {"a": [busy(1.5)], "b": [DECLINED], "c": [busy(0)] * 9}
    await shop.client.push(QUEUE, "not an order")
    await shop.push("abcd")
    start = time.monotonic()
    shop.worker(contract={"terminal": {"afterAttempts": 3}})
    await shop.drained()
    assert time.monotonic() - start >= 1.5
    assert shop.provider.calls == list("aabcccd")
    assert [reason.split(" (")[0] for reason in await shop.dead_letters()] == ["busy", "declined", "invalid payload"]


async def test_duplicates_conflicts_and_a_seek_cause_no_second_effect(shop: Shop) -> None:
    for partition, orders in enumerate(["aabc", "cbaa", "bcab"]):
        await shop.push(orders, str(partition))
    shop.worker(concurrency=3, contract={"operationKey": "/id"})
    await shop.drained()
    _, queue, group = CONTRACT.rsplit("/", 2)
    await shop.client.request(
        "POST", f"/api/v1/consumer-groups/{group}/queues/{queue}/seek", {"timestamp": "2020-01-01"}
    )
    await shop.client.push(QUEUE, {"id": "a", "total": 2})
    await shop.drained()
    assert sorted(shop.provider.calls) == list("abc")
    assert len(await shop.dead_letters()) == 1


async def test_the_provider_is_not_called_for_an_attempt_that_was_confirmed_late(shop: Shop, proxy: Proxy) -> None:
    proxy.faults["attempt"] = 2.5
    await shop.push("a")
    shop.worker(timeout=2)
    assert (await shop.reaches("a"))["attempts"] >= 2
    assert shop.provider.calls == ["a"]


async def test_a_slow_call_keeps_its_lease_by_reporting_progress(shop: Shop) -> None:
    shop.provider.script["a"] = [Behaviour(respond_when=(done := asyncio.Event()))]
    await shop.push("a")
    contract = {"lease": {"requireProgress": True}}
    shop.worker(lease=3, lookup=False, source="payments", style="progress", contract=contract)
    while (await shop.reaches("a", "attempt_open"))["leaseExtensions"] < 4:
        await asyncio.sleep(0.2)
    done.set()
    operation = await shop.reaches("a")
    assert operation["heartbeat"]["count"] >= 3
    assert operation["evidence"]["source"] == "payments" and "sourceAssumed" not in operation["evidence"]


async def test_a_handler_that_hangs_loses_a_lease_that_requires_progress(shop: Shop) -> None:
    shop.provider.script["a"] = [Behaviour(respond_when=asyncio.Event())]
    await shop.push("a")
    shop.worker(lease=2, lookup=False, contract={"lease": {"requireProgress": True}})
    assert "heartbeat" not in await shop.reaches("a", "effect_indeterminate")


async def test_an_existing_contract_changes_only_on_request(shop: Shop) -> None:
    before = await shop.client.request("PUT", CONTRACT, {"requiredEffect": "kept", "evidence": {"source": "bank"}})
    await shop.push("a")
    await shop.fails_with("does not match", shop.worker(source="shop", contract={"operationKey": "/id"}))
    option = "updateContract" if shop.language == "typescript" else "update_contract"
    assert all(text in shop.log() for text in ("evidence.source is", "operationKey is", option))
    await shop.fails_with("has a contract", shop.worker(consume=True))
    assert (await shop.client.request("GET", CONTRACT))["version"] == 1 and not shop.provider.calls
    shop.worker(update_contract=True)
    await shop.drained()
    assert (await shop.client.request("GET", CONTRACT))["contract"] == before["contract"] | {"attemptMaxSeconds": 241}
