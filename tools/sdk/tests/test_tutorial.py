"""The shop of docs/tutorial/SHOP.md: its size, its commands, its trace, and its books after random kills of every process.

Also the commands of docs/tutorial/JOBS.md.
"""

import asyncio
import contextlib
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
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import psycopg
import pytest
from comb_worker import outbox
from comb_worker.testing import Daemon
from databases import Postgres, programs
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
        self.comb = resources.enter_context(Daemon())
        self.database = postgres.url(postgres.create_database())
        self.processes: dict[str, Process] = {}
        self.env = os.environ | {
            "COMB_URL": self.comb.url,
            "DATABASE_URL": self.database,
            "PROVIDER_URL": f"http://127.0.0.1:{self.reserve_port()}",
            "SHOP_PORT": self.reserve_port(),
            "PYTHONPATH": os.pathsep.join(map(str, [directory, EXAMPLE, Path(outbox.__file__).parents[2]])),
        }

    def reserve_port(self) -> str:
        held = self._resources.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return str(held.getsockname()[1])

    def start(self, name: str, *flags: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [sys.executable, *COMMANDS[name], *flags]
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
        command = ["bash", "-ec", script]
        shell = subprocess.Popen(command, cwd=site.directory, env=env, stdout=file, start_new_session=True)
    try:
        assert shell.wait(240) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    return output.read_text()


async def test_an_order_is_one_trace(site: Site) -> None:
    (site.directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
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


async def test_the_shop_survives_random_kills(
    site: Site, postgres: Postgres, pytestconfig: pytest.Config, capsys: pytest.CaptureFixture[str]
) -> None:
    count, rng = max(16, pytestconfig.getoption("orders") // 4), random.Random(pytestconfig.getoption("seed"))
    orders = [{"id": str(n), "email": f"{n % 24}@example.com", "cents": rng.randrange(1, 90000)} for n in range(count)]
    declined = orders[3::5]
    for order in declined:
        order["cents"] += 90000
    site.env["REMINDER_SECONDS"] = "2"
    everything, kills, started = [*COMMANDS, "combd", "postgres"], Counter[str](), time.monotonic()
    stride, victims = min(25, count // len(everything)), list[str]()

    def start(name: str) -> None:
        faults = ["--lose-requests=0.02", "--lose-responses=0.05", f"--seed={rng.randrange(10**6)}"]
        site.start(name, *(faults if name == "provider" else []))

    async def place(some: list[dict[str, Any]]) -> None:
        for order in [*some, some[0]]:  # the first is submitted twice
            await site.place(order)

    async def reaches(condition: str) -> None:
        async with asyncio.timeout(240), await psycopg.AsyncConnection.connect(site.database, autocommit=True) as db:
            while await (await db.execute(f"SELECT {condition} FROM orders")).fetchone() != (True,):
                assert [name for name, process in site.processes.items() if process.poll() is not None] == []
                await asyncio.sleep(0.02)

    def is_settled() -> bool:
        timers = site.comb.client.request("GET", "/api/v1/resources/timers")["queues"]
        queues = site.comb.client.request("GET", "/api/v1/resources/queues")["queues"]
        busy = any(queue["messages"]["pending"] or queue["messages"]["processing"] for queue in queues)
        busy = busy or bool(timers)
        return not busy and not site.comb.client.request("GET", "/api/v1/operations?settled=false")["operations"]

    start("web")
    await site.place(orders[0])  # the tables exist now
    for name in COMMANDS:
        if name != "web":
            start(name)
    # Kills follow progress instead of time, so that they hit running work on a machine of any speed.
    for first in range(0, count, stride):
        await reaches(f"count(charge) + count(cancelled) > {first - stride} AND count(charge) > 0")
        placing = asyncio.create_task(place(orders[first : first + stride]))
        await reaches(f"count(*) >= {min(count, first + rng.randint(stride // 3, stride))}")
        victims = victims or rng.sample(everything, len(everything))
        kills[victim := victims.pop()] += 1
        if victim == "combd":
            await asyncio.to_thread(site.comb.restart)
        elif victim == "postgres":
            postgres.kill()
            await asyncio.to_thread(postgres.start)
        else:
            kill(site.processes[victim])
            start(victim)
        await placing
        await site.place(orders[0])  # a restarted web server needs the database until it is ready
    await reaches("bool_and(paid <> (cancelled IS NOT NULL)) AND NOT EXISTS (SELECT FROM comb_outbox)")
    await until(is_settled, 240)

    assert set(kills) == set(everything)
    charges, mails = await site.books("charges"), await site.books("mails")
    assert [charge["order"] for charge in charges] == [order for order in orders if order not in declined]
    paid = [charge["order"] | {"charge": charge["id"]} for charge in charges]
    assert [mail["order"] for mail in mails if "reminder" not in mail["order"]] == paid
    assert [mail["order"] for mail in mails if "reminder" in mail["order"]] == [it | {"reminder": True} for it in paid]
    with psycopg.connect(site.database, row_factory=psycopg.rows.dict_row) as db:
        assert db.execute("SELECT id, email, cents, charge FROM orders WHERE paid ORDER BY id::int").fetchall() == paid
        assert db.execute("SELECT id, email, cents FROM orders WHERE NOT paid ORDER BY id::int").fetchall() == declined
    totals = Counter(orders=count, seconds=round(time.monotonic() - started))
    for queue, entries, failed in (("orders", charges, len(declined)), ("receipts", mails, 0)):
        ledger = [each for each in site.comb.operations(queue) if each["verdict"] != "failed"]
        results = {each["providerKey"]: (each["verdict"], each["evidence"]["resultId"]) for each in ledger}
        assert results == {entry["key"]: ("complete", entry["id"]) for entry in entries}
        assert len(site.comb.dead_letters(queue)) == len(site.comb.operations(queue)) - len(ledger) == failed
        totals["reconciled"] += sum("decidedBy" in each for each in ledger)
    with capsys.disabled():
        print(f"\nshop: {json.dumps({**totals, 'kills': kills}, sort_keys=True)}")
