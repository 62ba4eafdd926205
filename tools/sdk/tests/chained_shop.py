"""A shop whose effects push further effects, and what its operator does after a restore."""

import asyncio
import contextlib
import dataclasses
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from chained_books import GRACE, TIMEOUT, Books, charge_of
from comb_worker import CombError, Push
from shop import SMALL_FILES, UNFINISHED, Process, Shop, kill, until

Json = dict[str, Any]
OPERATOR = ("--reason=restore test", "--yes")


def shop_worker(language: str) -> list[str]:
    here = Path(__file__).parent
    if language == "rust":
        return [os.environ.get("RUST_SHOP_WORKER") or str(Path(os.environ["RUST_WORKER"]).with_name("shop_worker"))]
    if language == "typescript":
        return ["node", str(here.parent / "typescript/build/test/shop_worker.js")]
    return [sys.executable, str(here / "shop_worker.py")]


@dataclasses.dataclass
class Stage:
    """An effect of the shop's workers."""

    queue: str
    group: str
    grace: float = GRACE
    ordered: bool = False
    cancels: bool = False
    pushes: list[tuple[str, float | None]] = dataclasses.field(default_factory=list)
    """The queues that the `confirmed` step pushes to, each with a delay."""


def customer(order: str) -> str:
    return f"customer-{int(order[1:]) % 4}"


class ChainedShop(Shop):
    def __init__(self, directory: Path, language: str) -> None:
        self.data = directory / "data"
        self.archive: Path | None = None
        super().__init__(directory, language)
        self.provider = self.books = Books()
        self.billing = Stage("orders", "billing", cancels=True, pushes=[("payouts", None), ("reminders", 1)])
        self.paying = Stage("payouts", "paying")
        self.stages = [self.billing, self.paying, Stage("reminders", "mailing")]
        self.workers: list[Process] = []
        self.waiting_for: list[str] = []
        self.exit_status: int | None = None
        """That of the last `combctl`."""
        self.interrupted_at = 0.0
        """When the last calls from before a loss began."""

    def start_daemon(self, *flags: str) -> None:
        archive = [f"--archive={self.archive}", "--archive-interval-ms=200"] if self.archive else []
        command = [os.environ["COMBD"], f"--data={self.data}", f"--port={self.port}", *SMALL_FILES, *archive]
        self.daemon = self.spawn("daemon.log", [*command, "--log-recovery-window-seconds=1h", *flags])

    async def wait(self, condition: Callable[[], Any], what: str, seconds: float = 90) -> Any:
        """Like `until`, but it fails at the first violation, or if a process has ended by itself."""

        def checked() -> Any:
            assert not self.books.violations, f"VIOLATION: {'; '.join(self.books.violations)}"
            assert all(worker.poll() is None for worker in self.workers), "a worker has ended"
            return condition()

        try:
            return await until(checked, seconds)
        except TimeoutError:
            raise AssertionError(f"timed out waiting for {what}") from None

    async def start(self) -> None:
        self.start_daemon()
        await self.get("/api/v1/contracts")

    async def stop(self, *, cleanly: bool) -> None:
        self.daemon.terminate() if cleanly else self.daemon.kill()
        await self.wait(lambda: self.daemon.poll() is not None, "the daemon to stop")

    async def start_workers(self, count: int = 1) -> None:
        settings = dict(provider=self.books.url, timeout=TIMEOUT, lease=4, backoff=0.2)
        effects = [dataclasses.asdict(stage) for stage in self.stages]
        command = [*shop_worker(self.language), json.dumps(settings | {"effects": effects})]
        self.workers += [self.spawn("workers.log", command, {"COMB_URL": self.url}) for _ in range(count)]
        await self.wait(lambda: all(f"STARTED {each.pid}\n" in self.log() for each in self.workers), "the workers")

    def kill_workers(self) -> None:
        while self.workers:
            kill(self.workers.pop())

    async def get(self, path: str) -> Json:
        return dict(await self.client.request("GET", path))

    async def combctl(self, *arguments: object, statuses: tuple[int, ...] = (0,)) -> str:
        process = await asyncio.create_subprocess_exec(
            os.environ["COMBCTL"],
            *map(str, arguments),
            env=os.environ | {"COMB_URL": self.url, "USER": "operator"},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        output, errors = (each.decode() for each in await process.communicate())
        self.exit_status = process.returncode
        command = f"combctl {' '.join(map(str, arguments))}: status {process.returncode}"
        self.books.note(f"  {command}".replace(f"{self.directory}/", ""))
        assert process.returncode in statuses, f"{command}\n{output[-1000:]}{errors}"
        return output

    async def place(self, count: int) -> list[str]:
        orders = self.new_orders(count)
        await self.send(orders)
        return orders

    def new_orders(self, count: int) -> list[str]:
        self.books.orders += (orders := [f"o{len(self.books.orders) + index}" for index in range(count)])
        return orders

    async def send(self, orders: list[str]) -> None:
        await self.client.push_many(
            Push("orders", order, partition=customer(order), transaction_id=order) for order in orders
        )

    async def record(self, order: str, stage: Stage | None = None) -> Json:
        """The operation of an order, which is empty if the ledger has none."""
        stage = stage or self.billing
        return next(iter(await self.operations(f"queue={stage.queue}&group={stage.group}&key={order}")), {})

    async def contracts(self) -> list[Json]:
        return list((await self.get("/api/v1/contracts"))["contracts"])

    async def is_deployed(self) -> bool:
        return len(await self.contracts()) == len(self.stages)

    def missing(self) -> Iterator[tuple[Stage, str]]:
        """The effects and steps that are due. Those that another one has yet to push are left out."""
        books = self.books
        for order in books.orders:
            if order in books.cancelled:
                continue
            if not books.is_paid(order):
                yield self.billing, order
                continue
            queues = [self.billing.queue, *(queue for queue, _ in self.billing.pushes)]
            for stage in self.stages:
                if stage.queue in queues and f"{stage.group}.{order}" not in books.charged:
                    yield stage, order

    async def resend(self) -> None:
        """Resends every order that is not cancelled. A paid one may have lost its payout."""
        await self._outlast_calls()
        await self.send([order for order in self.books.orders if order not in self.books.cancelled])

    async def _outlast_calls(self) -> None:
        await self.wait(lambda: time.monotonic() > self.interrupted_at + TIMEOUT, "the calls from before the loss")

    async def dead_orders(self) -> dict[str, Json]:
        return {row["data"]: row for row in (await self.get("/api/v1/dlq"))["messages"] if row["queue"] == "orders"}

    async def reopen(self, order: str) -> None:
        """The customer has another card. The order must have its dead letter."""
        self.books.cancelled.discard(order)
        self.books.reopened.add(order)
        self.books.cancel_script.pop(charge_of(order), None)
        await self.repeat_reopening()

    async def repeat_reopening(self) -> None:
        """Applies each decision to reopen an order that the ledger lacks."""
        if not self.books.reopened:
            return
        for order, row in (await self.dead_orders()).items():
            if order in self.books.reopened - self.books.cancelled:
                if (record := await self.record(order))["state"] == "terminal_failure":
                    await self.combctl("operations", "reopen", record["id"], *OPERATOR)
                await self.combctl("dlq", "replay", "orders", "--id", row["id"], "--scope=group", "--yes")

    async def undecided(self) -> dict[str, Json]:
        """The cancelled orders that the daemon has, but does not know as terminated."""
        records = {order: await self.record(order) for order in sorted(self.books.cancelled)}
        if not all(records.values()):
            lines = await self.combctl("--json", "peek", "orders", "--all", statuses=(0, 3))
            stored = {json.loads(line)["payload"] for line in lines.splitlines()}
            records = {order: record for order, record in records.items() if record or order in stored}
        return {order: record for order, record in records.items() if record.get("state") != "terminal_failure"}

    async def _terminate_cancelled(self) -> bool:
        undecided = await self.undecided()
        for record in undecided.values():
            if record.get("state") == "effect_indeterminate" and "callBefore" not in record.get("attempt", {}):
                # The daemon takes a second decision with the same reason for a resend.
                decision = ("--outcome=did-not-happen", "--terminate", f"--reason=cancelled {time.time_ns()}", "--yes")
                await self.combctl("operations", "reconcile", record["id"], *decision)
        return not undecided

    async def release(self) -> None:
        """Terminates the operations of cancelled orders, and releases the rest.

        Only a worker's pop makes an operation of a message. Without workers, it does nothing if such an order waits.
        """
        await self._outlast_calls()
        if self.workers:
            await self.wait(self._terminate_cancelled, "the operations of the cancelled orders to be held")
        elif await self.undecided():
            return
        for contract in await self.contracts():
            if contract.get("lostIntervalSince"):
                await self.combctl("contracts", "release", contract["queue"], contract["group"], *OPERATOR)

    async def unnamed(self) -> list[str]:
        """The missing effects that are neither listed as held, nor wait in order after one that is."""
        records = await self.operations("state=effect_indeterminate&keys=true")
        held = {(record["group"], record.get("key")) for record in records if record.get("held")}
        blocked = {(group, customer(order)) for group, order in held if order in self.books.orders}
        return [
            f"{stage.group}.{order}"
            for stage, order in self.missing()
            if (stage.group, order) not in held and not (stage.ordered and (stage.group, customer(order)) in blocked)
        ]

    async def groups_with_held_work(self) -> set[str]:
        status = json.loads(await self.combctl("--json", "status", statuses=(0, 1)))
        return {each["group"] for each in status["problems"] if each["code"] == "work_held"}

    async def check_named(self) -> None:
        """Waits until each order has finished or is held, and checks that `status` and the list say so."""

        async def is_named() -> bool:
            await self.repeat_reopening()
            self.waiting_for = await self.unnamed()
            if self.waiting_for:
                return False
            groups = await self.groups_with_held_work()
            listed = await self.combctl("--json", "operations", "list", "--state=indeterminate", "--all")
            groups &= {record["group"] for record in json.loads(listed)}
            self.waiting_for = sorted({stage.group for stage, _ in self.missing()} - groups)
            return not self.waiting_for

        await self.wait(is_named, "each order to finish or be named")

    async def unfinished(self) -> list[str]:
        if missing := [f"{stage.group}.{order}" for stage, order in self.missing()]:
            return missing
        timers = (await self.get("/api/v1/resources/timers"))["queues"]
        queues = (await self.get("/api/v1/resources/queues"))["queues"]
        queues = [each for each in queues if each["name"] in (stage.queue for stage in self.stages)]
        return [
            *(f"timers {each}" for each in timers),
            *(f"queue {each['name']}" for each in queues if any(each["messages"][state] for state in UNFINISHED)),
            *(f"operation {each['id']}" for each in await self.operations("settled=false")),
            *(f"failure step {each['id']}" for each in await self.operations("awaiting=failure_step")),
        ]

    async def finish(self) -> None:
        """Waits until every order has finished and the daemon has no work left."""

        async def is_finished() -> bool:
            await self.repeat_reopening()
            self.waiting_for = await self.unfinished()
            return not self.waiting_for

        await self.wait(is_finished, "everything to finish")
        assert not self.books.violations, f"VIOLATION: {'; '.join(self.books.violations)}"

    async def recover(self) -> None:
        """Does all that a restore asks of the operator, under running workers, and checks the outcome."""
        await self.wait(self.is_deployed, "the contracts")
        await self.resend()
        await self.check_named()
        await self.release()
        await self.finish()
        assert not await self.groups_with_held_work()
        assert not await self.operations("verdict=double_effect")

    async def report(self) -> str:
        """What happened, and the work that is left."""
        lines = [f"{at - self.books.events[0][0]:6.2f} {event}" for at, event in self.books.events]
        lines.append(f"waiting for: {self.waiting_for}")
        if self.daemon.poll() is None:
            with contextlib.suppress(CombError, TimeoutError):
                async with asyncio.timeout(5):
                    lines += [json.dumps(each) for each in await self.operations("settled=false&keys=true")]
        return "\n".join(lines)
