"""What is specific to the Python library."""

import asyncio
import functools
import sys
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from comb_worker import Client, ConfigurationError, Message, Push, Rejected, Unavailable, Worker
from comb_worker._calls import takes_message
from shop import Shop, exit_status, kill, until

PROVIDER = """
books = {}
async def charge(order, idempotency_key):
    print("charged", idempotency_key, flush=True)
    books[idempotency_key] = "ch_1"
    raise TimeoutError
async def find(key):
    return books.get(key)
"""


@pytest.fixture
def language() -> str:
    return "python"


async def test_a_client_works_on_one_event_loop_after_another(shop: Shop) -> None:
    program = (
        "import asyncio, comb_worker\n"
        "client = comb_worker.Client()\n"
        "print([asyncio.run(client.push('q', n)).offset for n in range(3)])"
    )
    script = shop.spawn("workers.log", [sys.executable, "-W", "error", "-c", program], {"COMB_URL": shop.url})
    assert await exit_status(script) == 0
    assert shop.log() == "[0, 1, 2]\n"


async def test_the_first_example_of_the_manual_works_on_a_fresh_daemon(shop: Shop) -> None:
    manual = (Path(__file__).parents[3] / "docs" / "libraries" / "EFFECTS.md").read_text()
    (shop.directory / "main.py").write_text(manual.split("```python")[1].split("```")[0])
    (shop.directory / "provider.py").write_text(PROVIDER)
    (shop.directory / "database.py").write_text("async def mark_paid(*row):\n    print('paid', *row, flush=True)")
    worker = shop.spawn("workers.log", [sys.executable, str(shop.directory / "main.py")], {"COMB_URL": shop.url})
    await shop.client.push("orders", {"id": 4711, "total": 1999})
    await shop.drained(queue="orders")
    worker.terminate()
    assert await exit_status(worker) == 0
    (key,) = [line.split()[1] for line in shop.log().splitlines() if line.startswith("charged")]
    assert (await shop.client.statement(key))["complete"]
    assert "paid 4711 ch_1" in shop.log()


def test_mistakes_are_reported_before_any_message_is_taken() -> None:
    async def charge(order: object, key: str) -> str:
        return key

    async def without_key(order: object) -> None: ...

    cases: list[tuple[Any, dict[str, Any], str]] = [
        (lambda order, key: (yield key), {}, "generator"),
        (without_key, {}, "data, key"),
        (charge, {"timeout": "10s"}, "timeout"),
        (charge, {"grace": float("nan")}, "grace"),
        (charge, {"concurrency": 0}, "concurrency"),
        (charge, {"group": ""}, "name"),
        (charge, {"start": "now"}, "start"),
        (charge, {"repeatable": "false"}, "True or False"),
        (charge, {"ordered": "No"}, "True or False"),
        (charge, {"contract": {"operationKey": {1}}}, "not JSON"),
        (charge, {"pause_after": -1}, "pause_after"),
    ]
    for handler, options, text in cases:
        with pytest.raises(ConfigurationError, match=text):
            Worker().effect("orders", **{"group": "billing", **options})(handler)
    for url in ("localhost:1", "", "http://user:secret@localhost", "http://localhost:port"):
        with pytest.raises(ConfigurationError, match="invalid URL"):
            Client(url)


async def test_times_are_accepted_in_their_usual_types_and_ambiguous_ones_are_rejected(shop: Shop) -> None:
    now, rome = datetime.now(UTC), ZoneInfo("Europe/Rome")
    for due in ({"delay": timedelta(days=1)}, {"at": (now + timedelta(days=1)).astimezone(rome)}):
        result = await shop.client.push("q", 1, **due)
        assert abs(result.deliver_at - now - timedelta(days=1)) < timedelta(minutes=1)
    for delay in (float("nan"), float("inf"), True, "10m", now):
        with pytest.raises(ConfigurationError, match="seconds or a timedelta"):
            Push("q", 1, delay=delay)
    for at in (now.replace(tzinfo=None), date(2030, 1, 1), 0, now.isoformat()):
        with pytest.raises(ConfigurationError, match="with a time zone"):
            Push("q", 1, at=at)
    with pytest.raises(Rejected, match="timer_horizon_exceeded"):
        await shop.client.push("q", 1, delay=1e308)
    worker = Worker(shop.client)
    for options in ({}, {"cron": "* * * * *", "every": 60}, {"every": float("nan")}, {"every": 1, "data": {1}}):
        with pytest.raises(ConfigurationError):
            worker.schedule("a", **options)
    worker.schedule("a", every=timedelta(hours=1))(print)
    worker.schedule("b", cron="0 2 * * *", timezone=rome)(print)
    async with worker.running():
        assert (await shop.client.request("GET", "/api/v1/schedules/a/a"))["everySeconds"] == 3600
        assert (await shop.client.request("GET", "/api/v1/schedules/b/b"))["timezone"] == "Europe/Rome"


async def test_unusual_payloads_and_error_texts_do_not_stop_a_consumer(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "comb_worker")  # pytest-xdist cannot transfer a lone surrogate
    worker, seen = Worker(shop.client), []
    payloads = [10**5000, None, "\ud800", {"é": [1.5]}]

    @worker.consume("odd", backoff=0)
    async def handle(message: Message) -> None:
        if message.delivery_attempt == 1:
            raise ValueError("\ud800" * 100_000)
        seen.append(message.data)

    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    for payload in payloads:
        await shop.client.push("odd", payload)
    sys.set_int_max_str_digits(limit)
    async with worker.running():
        await until(lambda: len(seen) == len(payloads))
    assert seen == payloads


async def test_an_error_of_a_background_worker_interrupts_the_block(shop: Shop) -> None:
    worker = Worker(shop.client)

    @worker.consume("orders", lease=10**9)
    async def handle(message: Message) -> None: ...

    with pytest.raises(Rejected, match="leaseSeconds"):
        async with worker.running():
            await asyncio.sleep(60)
            pytest.exit("the block was not interrupted")


async def test_a_push_reports_duplicates_and_gives_up_without_a_daemon(shop: Shop) -> None:
    async with Client(shop.url, retry_for=0.1) as client:
        assert [(await client.push("q", 1, transaction_id="a")).duplicate for _ in range(2)] == [False, True]
        kill(shop.daemon)
        with pytest.raises(Unavailable, match=shop.url):
            await client.push("q", 1)


def test_a_lookup_receives_the_message_only_if_it_needs_it() -> None:
    def decorated(function):
        return functools.wraps(function)(lambda *arguments: function(*arguments))

    needing = [lambda key, order: None, lambda key, message=None: None, decorated(lambda key, message: None)]
    others = [lambda key: None, lambda key, limit=1: None, decorated(lambda key, session: None), {}.get]
    assert all(map(takes_message, needing)) and not any(map(takes_message, others))
