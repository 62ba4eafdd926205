"""A changed deployment does what its options say or does not start, for every library."""

import asyncio
import re
import time
from datetime import datetime
from typing import Any
from urllib.parse import quote

import pytest
from aiohttp import web
from comb_worker import BlockingClient, Client, ConfigurationError, NoEffect, Worker
from doubles import DECLINED, Behaviour, Proxy, serve
from recurring import NAME, SCHEDULES
from shop import CONTRACT, QUEUE, Shop, exit_status, until


async def stop(shop: Shop, worker: Any) -> None:
    await shop.drained()
    worker.terminate()
    assert await exit_status(worker) == 0


@pytest.mark.parametrize(("options", "window"), [({"timeout": 30, "grace": 200}, 231), ({"timeout": 90}, 211)])
async def test_a_longer_grace_or_timeout_applies_under_the_existing_contract(
    shop: Shop, options: dict[str, int], window: int
) -> None:
    await shop.client.request("PUT", CONTRACT, {"attemptMaxSeconds": 61})
    shop.provider.script["a"] = [Behaviour(respond_when=asyncio.Event())]
    await shop.push("a")
    worker = shop.worker(**options)
    await until(lambda: shop.provider.calls or worker.poll())
    assert worker.poll() is None
    attempt = (await shop.reaches("a", "attempt_open"))["attempt"]
    opened, deadline = (datetime.fromisoformat(attempt[name]) for name in ("openedAt", "callBefore"))
    assert round((deadline - opened).total_seconds()) == window  # each time is truncated to milliseconds
    assert (await shop.client.request("GET", CONTRACT))["version"] == 1


async def test_a_window_that_cannot_be_extended_is_an_error(shop: Shop) -> None:
    await shop.client.request("PUT", CONTRACT, {"attemptMaxSeconds": 61})
    await shop.fails_with("less than timeout plus grace", shop.worker(contract={"attemptMaxSeconds": 61}))


async def test_a_request_must_start_within_ten_seconds_on_the_clock_of_its_node(shop: Shop, proxy: Proxy) -> None:
    await shop.push("a")
    proxy.health, bounds = {"nowMs": 1_000_000}, []

    async def record(request: web.BaseRequest) -> None:
        if "/ack-and-pop/" in request.path:
            bounds.append(int(request.headers.get("Comb-Start-By", 0)))

    proxy.intercept, began = record, time.monotonic()
    shop.worker(consume=True)
    await until(lambda: shop.provider.calls)
    assert 1_010_000 <= bounds[0] <= 1_010_000 + 1000 * (time.monotonic() - began)


async def test_a_consumer_of_the_default_group_gets_no_warning(shop: Shop) -> None:
    await shop.push("a")
    shop.worker(consume=True, group="")
    await until(lambda: shop.provider.calls)
    assert "the daemon warns" not in shop.log()


async def test_a_group_that_starts_at_new_messages_is_registered_before_any_pop(shop: Shop, proxy: Proxy) -> None:
    def paths() -> list[str]:
        return [path for path, _ in proxy.requests if path.endswith("/register") or "/ack-and-pop/" in path]

    shop.worker(consume=True, start="new")
    assert (await until(paths))[0].endswith("/register")


async def test_a_provider_window_does_not_outlive_its_option(shop: Shop) -> None:
    await shop.push("a")
    await stop(shop, shop.worker(contract={"providerDedupSeconds": 86400, "retryWithinProviderWindow": True}))
    await shop.push("b")
    await shop.fails_with("retryWithinProviderWindow", shop.worker())
    assert shop.provider.calls == ["a"]


async def test_the_default_group_cannot_start_at_new_messages(shop: Shop) -> None:
    await shop.push("a")
    await shop.fails_with("default group", shop.worker(consume=True, group="", start="new"))
    assert shop.provider.calls == []


async def test_the_status_of_a_write_is_no_compensation(shop: Shop) -> None:
    statuses = ["UPDATE 1", "INSERT 0 1", "OK", "done", "1", "Query OK, 1 row affected", "Rows affected: 2"]
    results = dict(zip("abcdefgh", [*statuses, "17"], strict=True))
    shop.provider.script |= {order: [DECLINED] for order in results}
    shop.provider.cancel_script = {order: [(200, text)] for order, text in results.items()}
    await shop.push("abcdefgh")
    shop.worker(failed=True)
    await until(lambda: len(shop.provider.cancellations) == 8)
    await shop.drained()
    verdicts = [(await shop.client.operation(shop.provider.keys[order]))["verdict"] for order in results]
    assert verdicts == ["failed"] * 7 + ["compensated"]


@pytest.mark.parametrize("language", ["python"])
async def test_a_row_count_is_no_compensation(shop: Shop) -> None:
    @(worker := Worker(shop.url)).effect(QUEUE, group="billing")
    async def charge(order: object, key: str) -> str:
        raise NoEffect("declined", permanent=True)

    charge.failed(lambda message, reason: 1)
    await shop.push("a")
    async with worker.running():
        await until(shop.dead_letters)
    assert [each["verdict"] for each in await shop.operations("")] == ["failed"]


async def test_a_schedule_returns_paused_after_its_queue_but_not_after_its_own_deletion(shop: Shop) -> None:
    async def queues() -> list[str]:
        return [each["queue"] for each in (await shop.client.request("GET", "/api/v1/schedules"))["schedules"]]

    for queue in (QUEUE, "retired"):
        shop.worker(consume=True, queue=queue, schedule={"cron": "0 2 29 2 *", "data": {"id": "a"}})
    await until(lambda: shop.log().count("runs next at") == 2)
    await shop.client.request("POST", f"{SCHEDULES}/{quote(NAME)}/pause")
    await shop.client.request("DELETE", f"/api/v1/resources/queues/{quote(QUEUE, safe='')}")
    await shop.client.request("DELETE", "/api/v1/schedules/retired/retired")
    await until(lambda: "declared again" in shop.log() and "until a worker starts" in shop.log())
    assert await queues() == [QUEUE] and re.search(f"combctl schedules resume .{QUEUE}. .{NAME}.", shop.log())
    schedule = await shop.client.request("GET", f"{SCHEDULES}/{quote(NAME)}")
    assert (schedule["paused"], schedule["cron"], schedule["lastRun"]) == (True, "0 2 29 2 *", None)
    await shop.client.request("POST", f"{SCHEDULES}/{quote(NAME)}/run")
    await until(lambda: shop.provider.calls == ["a"])


async def test_each_warning_of_the_daemon_is_logged_once(shop: Shop, proxy: Proxy) -> None:
    async def warning(request: web.BaseRequest) -> web.Response:
        response = await proxy.handle(request)
        response.headers.extend([("Comb-Warning", "first, with a comma"), ("Comb-Warning", "second")])
        return response

    async with serve(warning) as shop.url:
        await shop.push("ab")
        await stop(shop, shop.worker(consume=True, batch=1))
    lines = [line.partition("the daemon warns: ")[2] for line in shop.log().splitlines() if "daemon warns" in line]
    assert lines == ["first, with a comma", "second"]


@pytest.mark.parametrize("language", ["python"])
async def test_an_unknown_ack_status_is_rejected(shop: Shop) -> None:
    await shop.push("a")
    (message,) = await shop.client.pop(QUEUE)
    with pytest.raises(ConfigurationError, match="'complete' is unknown"):
        await shop.client.ack(message, "complete")


async def test_the_warnings_of_a_client_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    async def warning(request: web.BaseRequest) -> web.Response:
        return web.json_response({}, headers=[("Comb-Warning", f"{request.path} {number}") for number in range(50)])

    async with serve(warning) as url, Client(url) as client:
        with BlockingClient(url) as blocking:
            await asyncio.to_thread(blocking.request, "GET", "/blocking")
        for number in range(6):
            await client.request("GET", f"/{number}")
    assert caplog.text.count("daemon warns") == 50 + 256 and caplog.text.count("further warnings") == 1
