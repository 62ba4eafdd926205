"""After a restore, every library looks for an earlier result before it attempts an effect or runs a failed step."""

import asyncio
import math
import string
import time
from pathlib import Path
from typing import Any

import pytest
from comb_worker import Push
from doubles import DECLINED, Behaviour, Proxy
from shop import CONTRACT, QUEUE, Process, Shop, exit_status, kill, until

PERIOD = "/api/v1/lost-interval"
OPERATOR = {"by": "on-call", "reason": "the volume was rolled back"}
QUICK = {"timeout": 1, "grace": 0}
HELD = "combctl contracts release"

Files = dict[Path, bytes]


def data_files(shop: Shop) -> list[Path]:
    """All but the file with which the daemon recognizes a copy."""
    return [path for path in (shop.directory / "data").rglob("*") if path.is_file() and path.name != "ORIGIN"]


async def restart(shop: Shop) -> None:
    shop.start_daemon()
    await shop.client.request("GET", "/health")


async def snapshot(shop: Shop) -> Files:
    kill(shop.daemon)
    files = {path: path.read_bytes() for path in data_files(shop)}
    await restart(shop)
    return files


async def roll_back(shop: Shop, files: Files) -> None:
    """Overwrites the files in place, so that the daemon cannot tell."""
    kill(shop.daemon)
    for path in set(data_files(shop)) - set(files):
        path.unlink()
    for path, content in files.items():
        path.write_bytes(content)
    await restart(shop)


async def declare(shop: Shop) -> float:
    """Begins a lookup period, and returns a time before its start."""
    before = time.monotonic()
    await shop.client.request("POST", PERIOD, OPERATOR)
    return before


async def period(shop: Shop) -> Any:
    return (await shop.client.request("GET", PERIOD)).get("lookupPeriod")


async def has_contract(shop: Shop) -> bool:
    return bool((await shop.client.request("GET", "/api/v1/contracts"))["contracts"])


async def push(shop: Shop, orders: str, apart: bool = False) -> None:
    """Pushes with fixed ids, so that a resent order has the same key."""
    pushes = (Push(QUEUE, {"id": it}, transaction_id=it, partition=it if apart else "Default") for it in orders)
    await shop.client.push_many(pushes)


async def stop(worker: Process) -> None:
    worker.terminate()
    assert await exit_status(worker) == 0


async def lose_charges(shop: Shop, orders: str, **options: Any) -> None:
    """Charges the orders, and rolls back to a time before their queue existed."""
    files, worker = await snapshot(shop), shop.worker(**options)
    await push(shop, orders)
    await shop.drained()
    await stop(worker)
    await roll_back(shop, files)
    shop.provider.database.paid.clear()


@pytest.mark.parametrize("options", [{"confirmed": True}, {"repeatable": True}, {"handoff": True}], ids=str)
async def test_a_lost_effect_is_found_and_not_repeated(shop: Shop, options: dict[str, bool]) -> None:
    await lose_charges(shop, "ac", **QUICK, **options)
    await declare(shop)
    await push(shop, "abc")
    shop.worker(**QUICK, **options)
    await shop.drained()
    assert shop.provider.calls == list("acb")
    assert [(await shop.reaches(order))["evidence"]["resultId"] for order in "ac"] == ["ch_1", "ch_2"]
    assert shop.provider.database.paid == ({"a": "ch_1", "c": "ch_2", "b": "ch_3"} if "confirmed" in options else {})
    assert "raise grace" not in shop.log()


async def test_an_empty_lookup_counts_only_after_timeout_and_grace(shop: Shop) -> None:
    options: dict[str, Any] = {"timeout": 1, "grace": 7, "contract": {"terminal": {"afterAttempts": 1}}}
    await lose_charges(shop, "a", **options)
    shop.provider.visible_at["ch_1"] = math.inf
    shop.worker(**options)
    await until(lambda: has_contract(shop))
    restored = await declare(shop)
    await push(shop, "a")
    await push(shop, "b", apart=True)
    await until(lambda: shop.provider.lookups >= 2)
    shop.provider.visible_at["ch_1"] = 0
    await until(lambda: "b" in shop.provider.calls)
    assert time.monotonic() - restored >= 8
    await shop.drained()
    assert (shop.provider.calls, shop.provider.lookups) == (["a", "b"], 4)
    assert [(await shop.reaches(order))["failures"] for order in "ab"] == [0, 0]


async def test_a_failing_lookup_delays_the_attempt_without_a_failure(shop: Shop) -> None:
    shop.provider.lookup_fails = lambda: True
    start = await declare(shop)
    await push(shop, "abcdef", apart=True)
    shop.worker(**QUICK, concurrency=3, contract={"terminal": {"afterAttempts": 1}})
    await until(lambda: shop.provider.lookups > 12)
    assert shop.provider.calls == [] and time.monotonic() - start >= 2
    shop.provider.lookup_fails = lambda: False
    await shop.drained()
    assert sorted(shop.provider.calls) == list("abcdef")
    assert [(await shop.reaches(order))["failures"] for order in "abcdef"] == [0] * 6
    assert "pausing" not in shop.log() and await shop.dead_letters() == []


async def test_a_slow_lookup_keeps_the_lease_and_follows_the_previous_result(shop: Shop) -> None:
    await declare(shop)
    await push(shop, "ab")
    shop.provider.lookup_delay = 2.5
    shop.worker(timeout=4, grace=0, lease=2)
    first = await shop.reaches("a", "effect_confirmed", "acknowledged")
    assert shop.provider.calls == ["a"] and first["failures"] == 0
    assert (await shop.reaches("b"))["failures"] == 0


@pytest.mark.parametrize("was_paid", [True, False])
async def test_a_failed_step_waits_for_the_lookup(shop: Shop, was_paid: bool) -> None:
    provider, options = shop.provider, {"timeout": 1, "grace": 3, "failed": True, "confirmed": True}
    provider.script["a"], provider.cancel_script["a"] = [DECLINED], [(503, "")] * 1000
    await push(shop, "a")
    worker = shop.worker(**options)
    await until(lambda: provider.cancellations)
    await stop(worker)
    provider.cancellations.clear()
    provider.cancel_script.clear()
    if was_paid:
        provider.books[provider.keys["a"]], provider.visible_at["ch_9"] = ["ch_9"], 0
    failures = (await shop.reaches("a", "terminal_failure"))["failureStepFailures"]
    restored = await declare(shop)
    await shop.client.request("POST", f"{CONTRACT}/release", OPERATOR)
    provider.lookup_fails = lambda: provider.lookups == 1
    shop.worker(**options)
    if was_paid:
        assert (await shop.reaches("a"))["verdict"] == "complete"
        assert (provider.cancellations, provider.database.paid) == ([], {"a": "ch_9"})
    else:
        await until(lambda: provider.cancellations)
        assert time.monotonic() - restored >= 4 and provider.lookups >= 2
        await until(shop.dead_letters)
        assert (await shop.reaches("a", "terminal_failure")).get("failureStepFailures", 0) <= failures
    await shop.drained()
    assert provider.calls == ["a"] and len(await shop.dead_letters()) == (not was_paid)


async def test_an_invalid_payload_is_dead_lettered_without_a_lookup(shop: Shop) -> None:
    await declare(shop)
    await shop.client.push(QUEUE, {"unknown": 1})
    shop.worker(failed=True)
    await until(shop.dead_letters)
    assert (shop.provider.lookups, shop.provider.cancellations) == (0, [])


async def test_an_effect_without_a_lookup_holds_a_resent_order_until_the_release(shop: Shop) -> None:
    async def are_held() -> bool:
        assert shop.provider.calls == ["a"]
        return len(await shop.operations("state=effect_indeterminate")) == 2

    await lose_charges(shop, "a", **QUICK, lookup=False)
    await declare(shop)
    await push(shop, "ab")
    shop.worker(**QUICK, lookup=False)
    await until(are_held)
    await shop.client.step(shop.provider.keys["a"], "reconcile", outcome="happened", reconciler="me", resultId="ch_1")
    await shop.client.request("POST", f"{CONTRACT}/release", OPERATOR)
    await shop.reaches("b")
    await push(shop, "c")
    await shop.reaches("c")
    assert shop.provider.calls == list("abc")


async def test_a_repeatable_effect_without_a_lookup_is_not_held(shop: Shop) -> None:
    shop.provider.script["b"] = [DECLINED]
    await declare(shop)
    await push(shop, "abc", apart=True)
    shop.worker(lookup=False, failed=True, repeatable=True, concurrency=3)
    await shop.drained()
    assert (sorted(shop.provider.calls), shop.provider.cancellations) == (list("abc"), ["b declined"])


async def test_held_operations_cause_one_warning_and_run_after_the_release(shop: Shop) -> None:
    orders, worker = string.ascii_lowercase, shop.worker(**QUICK)
    await until(lambda: has_contract(shop))
    await stop(worker)
    await push(shop, orders, apart=True)
    await declare(shop)
    shop.worker(**QUICK, concurrency=4)
    await until(lambda: shop.provider.lookups > 2 * len(orders))
    assert shop.log().count(HELD) == 1 and "manually" not in shop.log() and shop.provider.calls == []
    await shop.client.request("POST", f"{CONTRACT}/release", OPERATOR)
    await until(lambda: len(shop.provider.calls) >= len(orders))
    await shop.drained()
    assert sorted(shop.provider.calls) == list(orders)


@pytest.mark.parametrize("had_period", [False, True])
async def test_without_a_period_an_effect_needs_no_lookup_or_further_request(
    shop: Shop, proxy: Proxy, had_period: bool
) -> None:
    if had_period:
        await declare(shop)
        await shop.client.request("DELETE", PERIOD)
    await push(shop, "abc")
    worker = shop.worker(start="all")
    await shop.drained()
    await stop(worker)
    assert (shop.provider.lookups, proxy.steps) == (0, {"attempt": 3, "confirm": 3})
    # The list of operations is the reconciler's, and does not depend on the orders.
    requests = [each for each in proxy.requests if each[0] != "/api/v1/operations" and "/polls/" not in each[0]]
    others = [path.split("/")[3] for path, _ in requests if "/ack-and-pop/" not in path]
    # One request registers the group and its contract.
    assert others == ["consumer-groups"] + ["operations"] * 3
    positions = [position for _, position in requests]
    # TypeScript's renewal thread reports slow work, and starts without a position of its own.
    assert None not in positions and positions[-2:] != ["none", "none"]


async def test_a_consumer_sends_no_position(shop: Shop, proxy: Proxy) -> None:
    await push(shop, "a")
    shop.worker(consume=True)
    await shop.drained()
    assert {position for _, position in proxy.requests} == {None}


@pytest.mark.parametrize("keeps_contract", [True, False])
async def test_a_running_worker_reveals_a_rollback(shop: Shop, keeps_contract: bool) -> None:
    files = await snapshot(shop)
    worker = shop.worker(**QUICK, confirmed=True)
    await until(lambda: has_contract(shop))
    files = await snapshot(shop) if keeps_contract else files
    await push(shop, "a")
    await shop.reaches("a")
    assert await period(shop) is None
    await roll_back(shop, files)
    await until(lambda: period(shop))
    await push(shop, "ab")
    await shop.reaches("b")
    assert (shop.provider.calls, shop.provider.database.writes) == (list("ab"), list("aab"))
    assert worker.poll() is None


async def test_a_call_that_outlasts_a_rollback_does_not_stop_its_worker(shop: Shop) -> None:
    shop.provider.script["a"] = [Behaviour(respond_when=(respond := asyncio.Event()))]
    files, worker = await snapshot(shop), shop.worker(timeout=5, grace=0)
    await push(shop, "ab")
    await until(lambda: shop.provider.calls)
    await roll_back(shop, files)
    respond.set()
    await until(lambda: period(shop))
    await push(shop, "ab")
    await shop.reaches("b")
    assert (shop.provider.calls, worker.poll()) == (list("ab"), None)


async def test_a_running_worker_stops_if_a_rollback_has_undone_its_provider_keys(shop: Shop) -> None:
    first = shop.worker(**QUICK)
    await until(lambda: has_contract(shop))
    await stop(first)
    files = await snapshot(shop)
    contract = (await shop.client.request("GET", CONTRACT))["contract"]
    await shop.client.request("PUT", CONTRACT, contract | {"operationScope": "second"})
    worker = shop.worker(**QUICK)
    await push(shop, "a")
    await shop.drained()
    await roll_back(shop, files)
    await until(lambda: period(shop))
    await push(shop, "a")
    assert await exit_status(worker) != 0
    assert shop.provider.calls == ["a"] and "operationScope" in shop.log() and "has undone" in shop.log()
