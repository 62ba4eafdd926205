"""An argument in Python does what it says, or is rejected or logged."""

import asyncio
import enum
import functools
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from comb_worker import BlockingClient, Client, ConfigurationError, DeadLetter, Message, NoEffect, Push, Retry, Worker
from shop import Shop, kill, until

pytestmark = pytest.mark.parametrize("language", ["python"])


def raising(failure: Exception) -> Callable[..., Any]:
    async def handler(*_: object) -> None:
        raise failure

    return handler


async def test_the_text_false_turns_no_option_on(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    worker, flags = Worker(shop.client), dict[str, Any](repeatable="false", handoff="0", ordered="No")
    worker.effect("off", group="billing", **flags)(raising(OSError()))
    worker.effect("on", group="billing", **dict.fromkeys(flags, "true"))(raising(OSError()))
    async with worker.running():
        stored = [await shop.client.request("GET", f"/api/v1/contracts/{queue}/billing") for queue in ("off", "on")]
    off, on = (each["contract"] for each in stored)
    assert (off["attempt"], off["indeterminate"]["order"]) == ("required", "park")
    assert (on["attempt"], on["indeterminate"]["order"]) == ("optional", "block")
    assert off["commitBoundary"] != on["commitBoundary"] == "pending_effect"
    assert caplog.text.count("pass True or False") == 6
    assert not NoEffect(permanent="false").permanent


async def test_the_log_explains_a_failure_that_does_something_else(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    assert Retry(timedelta(hours=1)).retry_after == 3600
    worker = Worker(shop.client)
    failures = {
        "DeadLetter does not dead-letter the message": DeadLetter("fraud"),
        "raise NoEffect(reason, retry_after=...)": Retry("busy", retry_after=3600),
        "permanent has the type str, and is read as True": NoEffect(permanent="true"),
        "the first argument of NoEffect is its reason": NoEffect(60),
    }
    for number, failure in enumerate(failures.values()):
        worker.effect(f"q{number}", group="billing", start="all")(raising(failure))
        await shop.client.push(f"q{number}", 1)
    async with worker.running():
        await until(lambda: all(text in caplog.text for text in failures))
    assert len(await shop.operations("state=effect_indeterminate")) == 2


async def test_an_ack_with_an_error_and_no_failure_is_logged(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    await shop.client.push("mail", 1)
    with BlockingClient(shop.url) as client:
        client.ack(client.pop("mail")[0], "failed", error="down")
        assert not caplog.text
        client.ack(client.pop("mail")[0], error="down")
    assert "still completes the message" in caplog.text


async def test_stacked_effects_share_their_functions(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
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
    worker.effect("named", group="billing")(charge)
    await asyncio.gather(*(shop.client.push(queue, order) for queue in ("eu", "us", "uk") for order in (1, 2)))
    async with worker.running():
        assert "'named' has no confirmed step or failed step or lookup" in caplog.text
        await until(lambda: len(ended) == 6)
    assert caplog.text.count("do not share") == 1


async def test_a_step_cannot_be_added_to_a_running_worker(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    charge = (worker := Worker(shop.client)).effect("orders", group="billing")(lambda order, key: key)
    async with worker.running():
        for register in (charge.confirmed, charge.failed):
            with pytest.raises(ConfigurationError, match="the worker is running"):
                register(lambda message, text: None)
        charge.lookup(lambda key: key)
    assert "does not use the lookup" in caplog.text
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


async def test_a_new_group_does_not_keep_a_program_waiting_for_the_daemon(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comb_worker._consumer.REGISTER_SECONDS", 0)
    kill(shop.daemon)
    async with Client(shop.url) as client, asyncio.timeout(60):
        (worker := Worker(client)).consume("mail", group="sender", start="new")(print)
        async with worker.running():
            assert "skips what is pushed until its first pop" in caplog.text


async def test_a_group_that_is_not_the_one_meant_is_logged(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    await shop.client.pop("mail", group=None)
    assert "names the group 'None'" in caplog.text
    Worker().consume("mail", group=enum.StrEnum("Group", {"SENDER": "sender"}).SENDER)
    assert "an Enum" not in caplog.text
    Worker().consume("mail", group=enum.Enum("Group", {"SENDER": "sender"}, type=str).SENDER)
    assert "names the group 'Group.SENDER', and not 'sender'" in caplog.text


async def test_a_copied_push_that_is_dropped_is_logged(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    async def is_logged(*calls: list[Push]) -> bool:
        caplog.clear()
        async with Client(shop.url) as client:
            for pushes in calls:
                await client.push_many(pushes)
        return "a copy of a Push" in caplog.text

    resent, template = Push("mail", {"to": "ann"}), Push("mail", None)
    assert not await is_logged([resent], [resent], [Push("mail", 1, transaction_id="chosen")] * 2)
    assert await is_logged([replace(template, data="ann")], [replace(template, data="bob")])
    assert await is_logged([Push("mail", "tick")] * 2)
