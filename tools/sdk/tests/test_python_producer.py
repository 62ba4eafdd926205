"""Combined pushes in Python: the schedule under random events, and what the shared scenarios cannot express."""

import asyncio
import contextvars
import math
import random
import threading
from collections import defaultdict

import pytest
from comb_worker import BlockingClient, Client, Rejected, Unavailable, _producer, _schedule
from comb_worker._schedule import Entry, Outcome, Schedule
from comb_worker.testing import Daemon
from doubles import Proxy
from shop import Shop, until


@pytest.fixture
def language() -> str:
    return "python"


def simulate(rng: random.Random) -> None:
    starts, requests, bad, stored = [], [], set(), defaultdict(list)
    callers: dict[Entry, Outcome | None] = {}
    schedule = Schedule(lambda _, channel: starts.append(channel), callers.__setitem__)

    def respond(request: _schedule.Request) -> Outcome:
        assert len(request.entries) == 1 or request.messages <= 6
        if bad.intersection(request.entries):
            return Rejected(400, "bad_request", "")
        if rng.random() < 0.2:
            return Unavailable()
        for entry in request.entries:
            for partition in {id[:2] for id in entry.ids}:
                stored[partition].append(entry.number)
        return [{"id": id} for entry in request.entries for id in entry.ids]

    for step in range(100_000):
        action = rng.randrange(5)
        if action < 2 and step < 300:
            count = rng.choice([1, 1, 1, 3, 8])
            ids = [(rng.choice("pq"), str(rng.randrange(3)), str(rng.randrange(20))) for _ in range(count)]
            callers[entry := schedule.add(ids, "", math.inf)] = None
            bad.update([entry] * (rng.random() < 0.1))
            schedule.submit(entry, rng.choice("aaab"), False)
            if rng.random() < 0.1:
                schedule.remove(cancelled := rng.choice(list(callers)))
                del callers[cancelled]
        elif action == 2 and starts:
            requests.append(schedule.take(starts.pop(rng.randrange(len(starts)))))
        elif action == 3 and requests:
            schedule.finish(request := requests.pop(rng.randrange(len(requests))), respond(request))
        elif action == 4:
            for entry in [entry for entry, outcome in callers.items() if outcome]:
                if isinstance(outcome := callers.pop(entry), Unavailable):
                    callers[entry] = None
                    schedule.submit(entry, "a", True)
                else:
                    assert isinstance(outcome, Rejected) if entry in bad else outcome == [{"id": i} for i in entry.ids]
                    schedule.remove(entry)
        if step > 300 and not (starts or requests or any(callers.values())):
            break
    assert not (callers or schedule._partitions or schedule._turns or schedule._lines)
    assert stored and all(numbers == sorted(set(numbers)) for numbers in stored.values())


def test_every_call_ends_with_its_own_result_and_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_schedule, "MAX_MESSAGES", 6)
    monkeypatch.setattr(_schedule, "SLOW_SECONDS", math.inf)
    monkeypatch.setattr(_schedule, "MAX_TURNS", 2)
    for seed in range(40):
        simulate(random.Random(seed))


def test_a_call_does_not_wait_for_the_failures_of_another_queue() -> None:
    starts, outcomes = list[_schedule.Channel](), dict[Entry, Outcome]()
    schedule = Schedule(lambda _, channel: starts.append(channel), outcomes.__setitem__)
    for number in range(3000):
        schedule.submit(schedule.add([("full", str(number), "")], "", math.inf), None, number < 2500)
    schedule.submit(healthy := schedule.add([("other", "", "")], "", math.inf), None, False)
    for _ in range(4 * _schedule.MAX_TURNS):
        assert len(starts) <= _schedule.MAX_TURNS + 1
        request = schedule.take(starts.pop(0))
        schedule.finish(request, [{}] if request.entries == [healthy] else Rejected(429, "backlog_full", ""))
    assert outcomes[healthy] == [{}]


async def test_each_push_is_sent_with_the_token_of_its_caller(shop: Shop) -> None:
    issue, tenant = await shop.require_tokens(), contextvars.ContextVar[str]("tenant")
    tokens = {name: issue(queues=[name]) for name in "ab"}

    async def push(name: str, queue: str) -> None:
        tenant.set(name)
        await client.push(queue, name)

    async with Client(shop.url, token=lambda: tokens[tenant.get()]) as client:
        results = await asyncio.gather(*map(push, "abba", "aaba"), return_exceptions=True)
    assert [result and result.status for result in results] == [None, 403, None, None]


async def test_a_call_behind_a_hanging_request_ends(shop: Shop, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_producer, "CONNECT_SECONDS", -_producer.RESPONSE_SECONDS)
    proxy.hold = "a"
    async with Client(shop.url, retry_for=0) as client:
        pushes = [client.push("q", 1, transaction_id="a") for _ in range(2)]
        assert list(map(type, await asyncio.gather(*pushes, return_exceptions=True))) == [Unavailable] * 2
        proxy.released.set()
        await until(lambda: proxy.writes)


def test_a_blocking_push_may_be_interrupted_by_another() -> None:
    def token() -> str:
        if first.acquire(blocking=False):
            assert client.push("q", "as from a signal handler").offset == 0
            raise SystemExit
        return "unused"

    first = threading.Lock()
    with Daemon() as daemon, BlockingClient(daemon.url, token=token) as client:
        with pytest.raises(SystemExit):
            client.push("q", "interrupted")
        assert client.push("q", "next").offset == 1
