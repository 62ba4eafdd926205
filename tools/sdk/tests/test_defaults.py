"""Jobs and effects run once and in order with the libraries' default options, through a drawn history of accidents.

With those options a lost call is repeated after 151 seconds, so all accidents happen early, and the rest is waiting.
"""

import asyncio
import contextlib
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web
from comb_worker import Push
from doubles import BROKEN, DECLINED, LOST_REQUEST, LOST_RESPONSE, Behaviour, busy, serve
from gateway import Gateway, gateway_to
from shop import DEFAULTS, LIBRARIES, QUEUE, Process, Shop, exit_status, kill, open_shop, until

QUEUES = {"job": "mail", "effect": QUEUE}
PARTITIONS, TRAFFIC_SECONDS, ORDERS_PER_SECOND = 8, 40, 6
LAST_ACCIDENT = 50
"""An accident waits for its call only until so many seconds have passed, because a later one prolongs the test."""
BLOCK_SECONDS = 35
"""Longer than a lease."""
JUST_FINISHED = 2
"""A kill may repeat a job that ended at most so many seconds earlier."""
DEAD_CONNECTION = 5
"""A request on a forgotten connection is resent after so many seconds."""


@dataclass
class Worker:
    process: Process | None = None
    killed_at: float = math.inf
    unreported_for: float = JUST_FINISHED
    blocks: list[tuple[float, float]] = field(default_factory=list)


@dataclass
class Run:
    """A successful call of the target."""

    worker: Worker
    started: float
    responded: float = math.inf

    def was_killed(self) -> bool:
        """A handler cannot end while another one blocks the thread."""
        stalls = [end for start, end in self.worker.blocks if start <= self.responded + 1 and end >= self.started]
        return self.worker.killed_at < max([self.responded, *stalls]) + self.worker.unreported_for


class History:
    def __init__(self, shop: Shop, gateway: Gateway, cleanup: contextlib.AsyncExitStack, seed: int) -> None:
        self._shop, self._gateway, self._cleanup, self._seed = shop, gateway, cleanup, seed
        self._rng = random.Random(seed)
        self._serving: list[Worker] = []
        self._stopping: list[Worker] = []
        self._pushed = defaultdict[tuple[str, int], list[str]](list)
        self._pushing = asyncio.Lock()
        self._declined = set[str]()
        self._special: dict[str, Behaviour] = {}
        self._runs = defaultdict[str, list[Run]](list)
        self._outage, self._began = False, math.inf
        self.events = Counter[str]()
        shop.provider.lookup_fails = lambda: self._outage

    # The target

    def _behaviour(self, order: str) -> Behaviour:
        rng, is_job = random.Random(f"{self._seed} {order}"), order.startswith("job")
        if order in self._special:
            return self._special.pop(order)
        if self._outage:
            self.events["calls in the outage"] += 1
            return rng.choice([BROKEN, busy(1), BROKEN if is_job else LOST_REQUEST])
        if order in self._declined:
            return DECLINED
        return LOST_RESPONSE if not is_job and rng.random() < 0.03 else Behaviour(seconds=rng.uniform(0, 0.2))

    async def _handle(self, worker: Worker, request: web.BaseRequest) -> web.Response:
        if request.url.parts[1] != "charge":
            return await self._shop.provider.handle(request)
        order, run = request.url.parts[2], Run(worker, time.monotonic())
        self._shop.provider.script[order] = [behaviour := self._behaviour(order)]
        if behaviour.charge_after is not None:
            self._runs[order].append(run)
        try:
            return await self._shop.provider.handle(request)
        finally:
            run.responded = time.monotonic()

    # Traffic

    async def _push(self, kind: str, partition: int, count: int = 1, last: Behaviour | None = None) -> str:
        async with self._pushing:
            earlier = self._pushed[kind, partition]
            orders = [f"{kind}.{partition}.{len(earlier) + number}" for number in range(count)]
            earlier += orders
            if last:
                self._special |= dict.fromkeys(orders, Behaviour()) | {orders[-1]: last}
            elif random.Random(f"{self._seed} declines {orders[-1]}").random() < 0.03:
                self._declined.add(orders[-1])
            await self._shop.client.push_many(Push(QUEUES[kind], {"id": it}, partition=str(partition)) for it in orders)
        return orders[-1]

    async def _traffic(self) -> None:
        rng = random.Random(self._seed)
        while time.monotonic() < self._began + TRAFFIC_SECONDS:
            await self._push(rng.choice(list(QUEUES)), rng.randrange(PARTITIONS))
            await asyncio.sleep(1 / ORDERS_PER_SECOND)

    async def _run_batch(self, kind: str, last: Behaviour) -> Run | None:
        """Pushes quick orders and a last one to a new partition, and waits until that one has started."""
        self.events["batches"] += 1
        order = await self._push(kind, PARTITIONS + self.events["batches"], 6, last)
        await until(lambda: order in self._runs or time.monotonic() > self._began + LAST_ACCIDENT, 120)
        if self._special.pop(order, None):
            self.events["missed calls"] += 1
            return None
        return self._runs[order][0]

    # Accidents

    async def _start_worker(self) -> None:
        worker = Worker()
        provider = await self._cleanup.enter_async_context(serve(partial(self._handle, worker)))
        jobs = {"queue": QUEUES["job"], "group": "sender", "consume": True}
        options = DEFAULTS | {"provider": provider, "confirmed": True, "also": [jobs]}
        worker.process = self._shop.worker({"COMB_URL": self._gateway.url}, **options)
        self._serving.append(worker)

    async def deploy(self) -> None:
        await self._start_worker()
        self._stopping.append(old := self._serving.pop(0))
        old.process.terminate()

    async def block(self, kind: str, seconds: float) -> None:
        path = self._shop.directory / f"unblocked-{kind}"
        if run := await self._run_batch(kind, Behaviour(blocks_until=path)):
            await asyncio.sleep(seconds)
            path.touch()
            run.worker.blocks.append((run.started, time.monotonic()))
            self.events[f"blocked {kind}s"] += 1

    async def forget_connections(self) -> None:
        self._gateway.forget()
        for worker in self._serving + self._stopping:
            worker.unreported_for += DEAD_CONNECTION

    async def reset_connections(self) -> None:
        self._gateway.reset()

    async def outage(self) -> None:
        """It ends before a job's second retry, because the third one comes after five minutes."""
        self._outage = True
        await until(lambda: self.events["calls in the outage"])
        await asyncio.sleep(5)
        self._outage = False

    async def kill_worker(self, kind: str) -> None:
        """Kills a worker in the last call of a batch, some time after the earlier ones have finished; or else any."""
        run = await self._run_batch(kind, Behaviour(respond_when=asyncio.Event()))
        await asyncio.sleep(2 * JUST_FINISHED)
        worker = run.worker if run else self._serving[0]
        self.events["worker kills"] += 1
        worker.killed_at = min(worker.killed_at, time.monotonic())
        kill(worker.process)
        if worker in self._serving:
            self._serving.remove(worker)
            await self._start_worker()

    async def kill_daemon(self) -> None:
        for worker in self._serving + self._stopping:
            worker.unreported_for += DEAD_CONNECTION
        kill(self._shop.daemon)
        self._shop.start_daemon()

    def _draw(self, kills: bool) -> list[tuple[float, Callable[[], Awaitable[None]]]]:
        at = self._rng.uniform
        plan = [(at(0, 5), partial(self.block, "job", BLOCK_SECONDS)), (at(0, 20), partial(self.block, "effect", 3))]
        plan += [(at(8, 15), self.outage), (at(20, 35), self.forget_connections)]  # this stalls all polls
        plan += [(at(0, 35), each) for each in (self.reset_connections, self.reset_connections)]
        plan += [(at(start, start + 10), self.deploy) for start in (5, 15, 25)]
        if kills:
            plan += [(at(0, 20), partial(self.kill_worker, kind)) for kind in ("job", "job", "effect")]
            plan += [(at(20, 35), self.kill_daemon)]
        return sorted(plan, key=lambda entry: entry[0])

    async def play(self, kills: bool) -> None:
        async def later(seconds: float, accident: Callable[[], Awaitable[None]]) -> None:
            await asyncio.sleep(seconds)
            name, arguments = getattr(accident, "func", accident).__name__, getattr(accident, "args", ())
            print(f"{kills=} {seconds:4.1f} s:", name, *arguments)
            await accident()

        for _ in range(3):
            await self._start_worker()
        for kind in QUEUES:
            await self._run_batch(kind, Behaviour())
        self._began = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._traffic())
            for entry in self._draw(kills):
                tasks.create_task(later(*entry))
        assert self.events["blocked jobs"]
        for queue in QUEUES.values():
            await self._shop.drained(400, queue=queue)
        assert [worker.process.poll() for worker in self._serving] == [None] * len(self._serving)
        for worker in self._serving:
            worker.process.terminate()
        for worker in self._serving + self._stopping:
            # The signal can precede a new worker's handler.
            assert worker.killed_at < math.inf or await exit_status(worker.process) in (0, -15)

    async def check(self) -> None:
        provider = self._shop.provider
        letters = (await self._shop.client.request("GET", "/api/v1/dlq?limit=1000"))["messages"]
        assert sorted(letter["data"]["id"] for letter in letters) == sorted(self._declined)
        for order, runs in self._runs.items():
            assert len(runs) == 1 or order.startswith("job"), f"{order} was charged {len(runs)} times"
            assert all(run.was_killed() for run in runs[:-1]), f"{order} had finished, and ran again: {runs}"
            self.events["repeated jobs"] += len(runs) - 1
        for (kind, partition), orders in self._pushed.items():
            ran = [order for order in provider.charged if order.startswith(f"{kind}.{partition}.")]
            assert list(dict.fromkeys(ran)) == [order for order in orders if order not in self._declined]
            self.events[f"{kind}s"] += len(orders)
        effects = [order for order in self._runs if order.startswith("effect")]
        assert provider.database.paid == {order: provider.books[provider.keys[order]][0] for order in effects}


@contextlib.asynccontextmanager
async def history_in(directory: Path, language: str, seed: int) -> AsyncIterator[History]:
    directory.mkdir()
    # The workers end before the servers that they are connected to.
    async with contextlib.AsyncExitStack() as cleanup, open_shop(directory, language) as shop:
        yield History(shop, await cleanup.enter_async_context(gateway_to(shop.url)), cleanup, seed)


@pytest.mark.parametrize("language", LIBRARIES)
async def test_work_runs_once_and_in_order_with_the_default_options(
    tmp_path: Path, language: str, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    async def play(kills: bool) -> str:
        start, number = time.monotonic(), 2 * seed + kills + 1000 * LIBRARIES.index(language)
        async with history_in(tmp_path / ("kills" if kills else "no-kills"), language, number) as history:
            await history.play(kills)
            await history.check()
        return f"{language}, {kills=}: {dict(history.events)} in {time.monotonic() - start:.0f} s"

    seed = pytestconfig.getoption("seed")
    print(f"repeat with: -k default_options --language {language} --seed {seed}")
    # Both mostly wait, so they share the time.
    async with asyncio.TaskGroup() as tasks:
        histories = [tasks.create_task(play(kills)) for kills in (False, True)]
    with capsys.disabled():
        print("", *(each.result() for each in histories), sep="\n")
