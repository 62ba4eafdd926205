"""An argument in Python does what it says, or is rejected."""

import asyncio
import enum
import functools
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from aiohttp import web
from comb_worker import (
    BlockingClient,
    Client,
    ConfigurationError,
    DeadLetter,
    Message,
    NoEffect,
    Push,
    Rejected,
    Retry,
    Unavailable,
    Worker,
)
from doubles import Proxy
from shop import Shop, until

pytestmark = pytest.mark.parametrize("language", ["python"])


def raising(failure: Exception) -> Callable[..., Any]:
    async def handler(*_: object) -> None:
        raise failure

    return handler


def test_an_argument_that_would_be_misread_is_rejected(language: str) -> None:
    assert Retry(timedelta(hours=1)).retry_after == 3600
    group = enum.Enum("Group", {"SENDER": "sender"}, type=str).SENDER
    mistakes = {
        "pass True or False": lambda: NoEffect(permanent="false"),
        "pass a delay as retry_after": lambda: Retry(60),
        "'None' if that group exists": lambda: Worker().consume("mail", group=None),
        "'Group.SENDER' if that group exists": lambda: Worker().consume("mail", group=group),
        "timeout is inf": lambda: Worker().consume("mail", timeout=float("inf"))(print),
    }
    for text, mistake in mistakes.items():
        with pytest.raises(ConfigurationError, match=text):
            mistake()
    Worker().consume("mail", group=enum.StrEnum("Group", {"SENDER": "sender"}).SENDER)


async def test_the_failure_of_a_consumer_is_an_unknown_outcome_in_an_effect(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(shop.client)
    for number, failure in enumerate([DeadLetter("fraud"), Retry("busy", retry_after=3600)]):
        worker.effect(f"q{number}", group="billing")(raising(failure))
        await shop.client.push(f"q{number}", 1)
    async with worker.running():
        await until(lambda: caplog.text.count("raise NoEffect if") == 2)
    assert len(await shop.operations("state=effect_indeterminate")) == 2


async def test_an_ack_with_an_error_and_no_failure_is_rejected(shop: Shop) -> None:
    await shop.client.push("mail", 1)
    with BlockingClient(shop.url) as client:
        (message,) = client.pop("mail")
        with pytest.raises(ConfigurationError, match="pass the status 'failed'"):
            client.ack(message, error="down")
        assert client.ack(message, "failed", error="down").success


async def test_a_request_that_a_resend_would_repeat_is_sent_once(shop: Shop, proxy: Proxy) -> None:
    proxy.faults["items"] = None
    async with Client(shop.url) as client:
        with pytest.raises(Unavailable, match="may have been applied"):
            await client.request("POST", "/api/v1/push", {"items": [{"queue": "mail", "payload": 1}]})
    assert len(await shop.client.pop("mail", batch=10)) == 1


async def test_stacked_effects_share_their_functions(shop: Shop) -> None:
    worker, ended = Worker(shop.client), set[tuple[str, str]]()

    def decorated(function: Callable[..., Any]) -> Callable[..., Any]:
        return functools.wraps(function)(lambda *arguments: function(*arguments))

    @worker.effect("eu", group="billing", start="all")
    @worker.effect("us", group="billing", start="all")
    @decorated
    @worker.effect("uk", group="billing", start="all")
    def charge(order: int, key: str) -> str:
        raise ConnectionError if order == 1 else NoEffect("declined", permanent=True)

    def note(message: Message, result: str) -> None:
        ended.add((message.queue, result))

    charge.lookup(lambda key: "ch_1")
    charge.confirmed(note)
    charge.failed(note)
    await asyncio.gather(*(shop.client.push(queue, order) for queue in ("eu", "us", "uk") for order in (1, 2)))
    async with worker.running():
        await until(lambda: len(ended) == 6)


async def test_a_step_cannot_be_added_to_a_running_worker(shop: Shop) -> None:
    charge = (worker := Worker(shop.client)).effect("orders", group="billing")(lambda order, key: key)
    async with worker.running():
        for register in (charge.confirmed, charge.failed, charge.lookup):
            with pytest.raises(ConfigurationError, match="the worker is running"):
                register(lambda message, text: text)
    charge.confirmed(lambda message, text: None)


async def test_a_new_group_gets_what_is_pushed_once_the_worker_runs(shop: Shop) -> None:
    worker, seen = Worker(shop.client), []
    worker.consume("mail", group="sender", start="new")(lambda message: seen.append(message.data))
    await shop.client.push("mail", "before")
    async with worker.running():
        # This blocks the event loop, so the push precedes the first pop.
        with BlockingClient(shop.url) as client:
            client.push("mail", "inside")
        await until(lambda: seen)
    assert seen == ["inside"]


async def test_a_new_group_that_starts_during_an_outage_gets_what_was_pushed_since(shop: Shop, proxy: Proxy) -> None:
    async def outage(_: object) -> web.Response:
        return web.Response(status=503)

    proxy.intercept, seen = outage, []
    await shop.client.push("mail", "before")
    (worker := Worker(shop.url)).consume("mail", group="sender", start="new")(lambda message: seen.append(message.data))
    async with asyncio.timeout(60), worker.running():
        await shop.client.push("mail", "inside")
        proxy.intercept = None
        await until(lambda: seen)
    assert seen[-1] == "inside"


async def test_a_copied_push_with_other_data_is_rejected(shop: Shop) -> None:
    template = Push("mail", None)
    await shop.client.push_many([replace(template, data="ann")])
    with pytest.raises(Rejected, match="payload_differs"):
        await shop.client.push_many([replace(template, data="bob")])
