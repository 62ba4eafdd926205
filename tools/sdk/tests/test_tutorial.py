"""The shop of docs/tutorial/SHOP.md: its size, its commands, its trace, and its books after random kills of every process.

Also the commands of docs/tutorial/JOBS.md.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import psycopg
import pytest
from comb_worker import outbox
from comb_worker.testing import Daemon
from databases import Postgres, programs
from shards import Deployment, Shard, deployment_in, owner, stored_ids
from shop import Process, kill, until

ROOT = Path(__file__).resolve().parents[3]
EXAMPLE = ROOT / "examples/shop"
PAGE = (ROOT / "docs/tutorial/SHOP.md").read_text()
COMMANDS = {
    "provider": [f"{EXAMPLE}/provider.py"],
    "web": [f"{EXAMPLE}/shop.py"],
    **{
        f"{name} {number}": ["-m", "comb_worker", "run", f"shop:{name}"]
        for name in ("relay", "worker")
        for number in (1, 2)
    },
}
# What `opentelemetry-instrument` does for an unchanged program, with an exporter that writes to a file.
SITECUSTOMIZE = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export

exporter = export.ConsoleSpanExporter(out=open("spans", "a"), formatter=lambda span: span.to_json(None) + "\\n")
trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(export.SimpleSpanProcessor(exporter))
"""


def blocks(label: str, page: str = PAGE) -> list[str]:
    return re.findall(rf"^```{label}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


class Site:
    """The shop's processes and their environment."""

    def __init__(self, directory: Path, postgres: Postgres, resources: contextlib.ExitStack) -> None:
        self.directory, self._resources = directory, resources
        self.database = postgres.url(postgres.create_database())
        self.commands = dict(COMMANDS)
        self.processes: dict[str, Process] = {}
        self.env = os.environ | {
            "DATABASE_URL": self.database,
            "PROVIDER_URL": f"http://127.0.0.1:{self.reserve_port()}",
            "SHOP_PORT": self.reserve_port(),
            "PYTHONPATH": os.pathsep.join(map(str, [directory, EXAMPLE, Path(outbox.__file__).parents[2]])),
        }

    def start_daemon(self) -> Daemon:
        daemon = self._resources.enter_context(Daemon())
        self.env["COMB_URL"] = daemon.url
        return daemon

    def reserve_port(self) -> str:
        held = self._resources.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return str(held.getsockname()[1])

    def start(self, name: str, *flags: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [sys.executable, *self.commands[name], *flags]
            self.processes[name] = subprocess.Popen(command, cwd=self.directory, env=self.env, stdout=log, stderr=log)
        self._resources.callback(kill, self.processes[name])

    async def request(self, method: str, url: str, body: object = None) -> str:
        """Repeats the request until it succeeds, as a customer would."""

        async def attempt() -> str | None:
            with contextlib.suppress(aiohttp.ClientError, ConnectionError):
                async with aiohttp.request(method, url, json=body, raise_for_status=True) as response:
                    return await response.text()
            return None

        return str(await until(attempt, 120))

    async def place(self, order: dict[str, Any]) -> None:
        await self.request("PUT", f"http://127.0.0.1:{self.env['SHOP_PORT']}/orders/{order['id']}", order)

    async def books(self, kind: str) -> list[dict[str, Any]]:
        entries = json.loads(await self.request("GET", f"{self.env['PROVIDER_URL']}/{kind}"))
        return sorted(entries, key=lambda entry: int(entry["order"]["id"]))


@pytest.fixture
def site(tmp_path: Path, postgres: Postgres) -> Iterator[Site]:
    with contextlib.ExitStack() as resources:
        yield Site(tmp_path, postgres, resources)
    for log in sorted(tmp_path.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text()[-2000:]}", file=sys.stderr)


def test_the_page_shows_the_whole_application_in_74_lines() -> None:
    code = (EXAMPLE / "shop.py").read_text()
    assert "\n".join(blocks("python")) == code
    assert len(code.splitlines()) <= 74 and max(map(len, code.splitlines())) <= 120


def test_the_commands_print_what_the_page_shows(site: Site) -> None:
    installation, *commands = blocks("sh")
    script = "".join([*re.findall(r"^cp .*\n", installation, re.MULTILINE), *commands])
    assert run_commands(site, script) == "".join(blocks("text output"))


def test_the_commands_of_the_guide_to_jobs_print_what_it_shows(site: Site) -> None:
    page = (ROOT / "docs/tutorial/JOBS.md").read_text()
    (site.directory / "jobs.py").write_text("".join(blocks("python", page)))
    assert run_commands(site, "".join(blocks("sh", page)[1:])) == "".join(blocks("text output", page))


def run_commands(site: Site, script: str) -> str:
    tools = [Path(each).absolute().parent for each in (sys.executable, os.environ["COMBD"], os.environ["COMBCTL"])]
    env = site.env | {
        "PATH": os.pathsep.join(map(str, [*tools, programs(), os.environ["PATH"]])),
        "comb": str(ROOT),
        "COMB_PORT": (port := site.reserve_port()),
        "COMB_URL": f"http://127.0.0.1:{port}",
        "COMB_LOG_SEGMENT_BYTES": "4MiB",
        "COMB_LOG_CURSOR_FILE_BYTES": "1MiB",
    }
    with (output := site.directory / "output.log").open("w") as file:
        command = ["bash", "-ec", script.replace("--wait 10s", "--wait 1m").replace("6641", port)]
        shell = subprocess.Popen(command, cwd=site.directory, env=env, stdout=file, start_new_session=True)
    try:
        assert shell.wait(240) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    return output.read_text()


async def test_an_order_is_one_trace(site: Site) -> None:
    (site.directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    site.start_daemon()
    site.start("provider")
    site.start("web")
    await site.place({"id": "1", "email": "a@example.com", "cents": 5})
    assert await site.books("charges") == []
    site.start("relay 1")
    site.start("worker 1")
    file = site.directory / "spans"
    await until(lambda: all(name in file.read_text() for name in ("process receipts", "confirm orders")), 120)
    spans = [json.loads(line) for line in file.read_text().split("\n")[:-1]]
    names = {span["context"]["span_id"]: span["name"] for span in spans} | {None: None}
    assert len({span["context"]["trace_id"] for span in spans}) == 1
    assert {span["name"]: names[span["parent_id"]] for span in spans} == {
        "create orders": None,
        "process orders": "create orders",
        "confirm orders": "create orders",
        "create receipts": "confirm orders",
        "process receipts": "create receipts",
    }


class Run:
    """Orders, of which a fifth is declined, with a provider that loses requests and responses."""

    def __init__(self, site: Site, count: int, seed: int) -> None:
        self._site, self.rng, self._started = site, (rng := random.Random(seed)), time.monotonic()
        self.orders = [
            {"id": str(n), "email": f"{n % 24}@example.com", "cents": rng.randrange(1, 90000)} for n in range(count)
        ]
        self.declined = self.orders[3::5]
        for order in self.declined:
            order["cents"] += 90000
        self.kills = Counter[str]()
        site.env["REMINDER_SECONDS"] = "2"

    def start(self, name: str) -> None:
        """Starts or replaces a process."""
        if process := self._site.processes.get(name):
            kill(process)
        faults = ["--lose-requests=0.02", "--lose-responses=0.05", f"--seed={self.rng.randrange(10**6)}"]
        self._site.start(name, *(faults if name == "provider" else []))

    async def open(self) -> None:
        self.start("web")
        await self._site.place(self.orders[0])  # the tables exist now
        for name in COMMANDS:
            if name != "web":
                self.start(name)

    async def place(self, some: list[dict[str, Any]]) -> None:
        for order in [*some, some[0]]:  # the first is submitted twice
            await self._site.place(order)

    async def reaches(self, condition: str) -> None:
        site = self._site
        async with asyncio.timeout(240), await psycopg.AsyncConnection.connect(site.database, autocommit=True) as db:
            while await (await db.execute(f"SELECT {condition} FROM orders")).fetchone() != (True,):
                assert [name for name, process in site.processes.items() if process.poll() is not None] == []
                await asyncio.sleep(0.02)

    async def check_books(self, *shards: Shard) -> str:
        """Waits for all work, compares the provider, the database and the ledgers, and returns a summary."""

        async def rows(path: str, name: str) -> list[dict[str, Any]]:
            return [row for shard in shards for row in (await shard.request("GET", path))[name]]

        async def is_settled() -> bool:
            timers, queues = await rows("resources/timers", "queues"), await rows("resources/queues", "queues")
            busy = timers or any(queue["messages"]["pending"] or queue["messages"]["processing"] for queue in queues)
            return not busy and not await rows("operations?settled=false", "operations")

        await self.reaches("bool_and(paid <> (cancelled IS NOT NULL)) AND NOT EXISTS (SELECT FROM comb_outbox)")
        await until(is_settled, 240)
        charges, mails, declined = await self._site.books("charges"), await self._site.books("mails"), self.declined
        assert [charge["order"] for charge in charges] == [order for order in self.orders if order["cents"] <= 90000]
        paid = [charge["order"] | {"charge": charge["id"]} for charge in charges]
        assert [mail["order"] for mail in mails if "reminder" not in mail["order"]] == paid
        reminders = [mail["order"] for mail in mails if "reminder" in mail["order"]]
        assert reminders == [order | {"reminder": True} for order in paid]
        with psycopg.connect(self._site.database, row_factory=psycopg.rows.dict_row) as db:
            query = "SELECT id, email, cents{} FROM orders WHERE {} ORDER BY id::int"
            assert db.execute(query.format(", charge", "paid")).fetchall() == paid
            assert db.execute(query.format("", "NOT paid")).fetchall() == declined
        totals = Counter(orders=len(self.orders), seconds=round(time.monotonic() - self._started))
        for queue, entries, failed in (("orders", charges, len(declined)), ("receipts", mails, 0)):
            operations = [each for shard in shards for each in await shard.operations(queue)]
            ledger = [each for each in operations if each["verdict"] != "failed"]
            results = {each["providerKey"]: (each["verdict"], each["evidence"]["resultId"]) for each in ledger}
            assert results == {entry["key"]: ("complete", entry["id"]) for entry in entries}
            dead_letters = sum([(await shard.counts())[queue]["deadLetter"] for shard in shards])
            assert (len(ledger), len(operations) - len(ledger), dead_letters) == (len(entries), failed, failed)
            totals["reconciled"] += sum("decidedBy" in each for each in ledger)
        return json.dumps({**totals, "kills": self.kills}, sort_keys=True)


@pytest.fixture
async def deployment(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deployment_in(tmp_path) as deployment:
        yield deployment


async def test_the_shop_survives_random_kills(
    deployment: Deployment,
    site: Site,
    postgres: Postgres,
    pytestconfig: pytest.Config,
    capsys: pytest.CaptureFixture[str],
) -> None:
    run = Run(site, count := max(16, pytestconfig.getoption("orders") // 4), pytestconfig.getoption("seed"))
    everything, victims = [*COMMANDS, "combd", "postgres"], list[str]()
    stride, comb = min(25, count // len(everything)), deployment.add_daemon()
    site.env["COMB_URL"] = comb.url
    await run.open()
    # Kills follow progress instead of time, so that they hit running work on a machine of any speed.
    for first in range(0, count, stride):
        await run.reaches(f"count(charge) + count(cancelled) > {first - stride} AND count(charge) > 0")
        placing = asyncio.create_task(run.place(run.orders[first : first + stride]))
        await run.reaches(f"count(*) >= {min(count, first + run.rng.randint(stride // 3, stride))}")
        victims = victims or run.rng.sample(everything, len(everything))
        run.kills[victim := victims.pop()] += 1
        if victim == "combd":
            comb.start()
        elif victim == "postgres":
            postgres.kill()
            await asyncio.to_thread(postgres.start)
        else:
            run.start(victim)
        await placing
        await site.place(run.orders[0])  # a restarted web server needs the database until it is ready
    assert set(run.kills) == set(everything)
    summary = await run.check_books(comb)
    with capsys.disabled():
        print(f"\nshop: {summary}")


async def test_the_shop_runs_on_two_shards(
    deployment: Deployment, site: Site, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    code = (EXAMPLE / "shop.py").read_text()
    assert code.count('partition=order["email"]') == 2
    # The test's directory comes first in PYTHONPATH.
    (site.directory / "shop.py").write_text(code.replace('partition=order["email"]', 'partition=order["id"]'))
    site.commands["web"] = [str(site.directory / "shop.py")]
    shards = [await deployment.add_cluster(), await deployment.add_cluster()]
    await deployment.publish({"prefix": "orders"}, {"prefix": "receipts", "autoPartitions": True})
    site.env["COMB_URL"] = shards[0].url
    run = Run(site, count := max(32, pytestconfig.getoption("shop_orders")), pytestconfig.getoption("seed"))
    everything, victims = ["worker 1", "worker 2", "relay 1", "shard 0", "shard 1"], list[str]()
    stride = min(100, count // 7)
    strides, ranks = range(0, count, stride), [itertools.count(), itertools.count()]
    alternating = sorted(run.orders, key=lambda order: next(ranks[owner(order["id"])]))

    async def outage(orders: list[dict[str, Any]]) -> None:
        """The orders of shard 0 are finished while shard 1 is down."""
        shards[1].kill()
        ends_at = time.monotonic() + pytestconfig.getoption("outage")
        await run.place(orders)
        ids = ", ".join(f"'{order['id']}'" for order in orders if owner(order["id"]) == 0)
        await run.reaches(f"bool_and(paid OR cancelled IS NOT NULL OR id NOT IN ({ids}))")
        await until(lambda: time.monotonic() >= ends_at, pytestconfig.getoption("outage") + 1)
        shards[1].start()

    async def move() -> None:
        """Only the map tells the shop about the new nodes, after all that it knows are gone."""
        for _ in range(3):
            await shards[1].grow()
            await shards[1].shrink()
        await deployment.publish()

    await run.open()
    for turn, first in enumerate(strides):
        await run.reaches(f"count(charge) + count(cancelled) > {first - stride} AND count(charge) > 0")
        orders = alternating[first : first + stride]
        if turn == len(strides) // 3:
            await outage(orders)
            continue
        placing = asyncio.create_task(run.place(orders))
        await run.reaches(f"count(*) >= {min(count, first + run.rng.randint(stride // 3, stride))}")
        if turn == 2 * len(strides) // 3:
            await move()
        else:
            victims = victims or run.rng.sample(everything, len(everything))
            run.kills[victim := victims.pop()] += 1
            if victim in COMMANDS:
                run.start(victim)
            else:
                (await shards[int(victim[-1])].leader()).start()
        await placing
    assert set(run.kills) == set(everything)
    summary = await run.check_books(*shards)

    # Each order is alone in its partition, on its own shard, and its charge precedes its receipt.
    for order in run.orders:
        shard, is_paid = shards[owner(order["id"])], order["cents"] <= 90000
        assert await stored_ids(shard, order["id"], "orders") == [order["id"]]
        assert await stored_ids(shard, order["id"], "receipts") == [order["id"]] * is_paid
    for mail in await site.books("mails"):
        assert int(mail["order"]["charge"].removeprefix("charge-")) < int(mail["id"].removeprefix("mail-"))
    with capsys.disabled():
        print(f"\nshop on two shards: {summary}")
