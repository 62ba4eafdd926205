"""Draws histories of the shop with chained effects from a seed, and plays them.

A history is a list of actions, each the name of a method of `Player` or `TimeTravel` with its arguments. The seed fixes
the actions, but not how they interleave with the workers.
"""

import contextlib
import random
from typing import Any

from chained_books import GRACE, charge_of
from chained_shop import ChainedShop, Stage
from doubles import DECLINED, LOST_REQUEST, LOST_RESPONSE
from shop import until
from time_travel import TimeTravel

Action = tuple[Any, ...]

# What the provider does with an order's first calls, and how often its failed step fails.
FATES = {
    "plain": ([], 0),
    "lost_response": ([LOST_RESPONSE._replace(lag=GRACE)], 0),
    "lost_request": ([LOST_REQUEST], 0),
    "declined": ([DECLINED], 0),
    "declined_retry": ([LOST_REQUEST, DECLINED], 0),
    "slow_cancel": ([DECLINED], 3),
}
# Each way back, and the ways to keep a state for it.
WAYS = {
    "restore": ["back_up"],
    "restore_archive": ["note_time"],
    "restore_window": ["note_time"],
    "salvage": [],
    "start_beside": ["back_up", "copy"],
    "start_in_place": ["back_up", "copy"],
    "roll_back_under_workers": ["copy"],
    "roll_back_and_declare": ["copy"],
    "roll_back_with_archive": ["copy"],
}
DEPLOYMENTS = ["add_group", "add_step_and_queue", "order_payouts", "raise_grace"]


class Generator:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.actions: list[Action] = []
        self.deployments = rng.sample(DEPLOYMENTS, len(DEPLOYMENTS))
        self.has_workers = False
        self.copies: list[str] = []
        """The backups and file copies that are still unused, also those of abandoned directories."""
        # Consecutive seeds begin with different ways, so that a short run covers them all.
        ways = [list(WAYS)[seed % len(WAYS)], *rng.choices(list(WAYS), k=rng.randint(1, 2))]
        if any("archive" in way for way in ways):
            self.add("turn_on_archive")
        self.cancels = rng.random() < 0.8
        if not self.cancels:
            self.add("omit_failed_step")
            self.deployments.append("add_failed_step")
        if rng.random() < 0.8:
            self.start_workers()
        for number, way in enumerate(ways):
            self.round(f"s{number}", way)

    def add(self, *action: Any) -> None:
        self.actions.append(action)

    def start_workers(self) -> None:
        if not self.has_workers:
            self.add("start_workers", self.rng.choice([1, 1, 2]))
        self.has_workers = True

    def place(self) -> None:
        fates = [name for name, (calls, _) in FATES.items() if self.cancels or DECLINED not in calls]
        self.add("place", *self.rng.choices(fates, k=self.rng.randint(2, 5)))

    def deploy(self) -> None:
        if self.deployments:
            self.add("deploy", change := self.deployments.pop())
            self.cancels |= change == "add_failed_step"

    def work(self, most: int) -> None:
        if self.has_workers:
            self.add("work", self.rng.randint(1, most))

    def disturb(self) -> None:
        choices = ["deploy", "reopen", "resend", "release", "kill_workers", "kill_daemon"]
        for choice in self.rng.choices(choices, [3, 3, 1, 1, 1, 1], k=self.rng.randint(0, 2)):
            self.deploy() if choice == "deploy" else self.add(choice)
            self.work(4)

    def round(self, name: str, way: str) -> None:
        """Keeps a state, works on, and goes back."""
        rng = self.rng
        if self.has_workers and rng.random() < 0.25:
            self.add("stop_workers")
            self.has_workers = False
        self.place()
        self.work(6)
        if keep := WAYS[way] and rng.choice(WAYS[way]):
            state = [] if keep == "note_time" else [rng.choice(["running", "running", "stopped", "stopped", "killed"])]
            self.add(keep, name, *state)
            self.copies += [name] if state else []

        self.start_workers()
        self.disturb()
        self.place()
        self.work(20)
        if rng.random() < 0.5:
            self.add("reopen")
            self.work(4)
        self.go_back(name, way)

        if not self.has_workers:
            for choice in rng.sample(["resend", "release", "deploy"], rng.randint(0, 2)):
                self.deploy() if choice == "deploy" else self.add(choice)
        self.start_workers()
        self.work(8)
        self.disturb()
        if rng.random() < 0.2:
            self.add("recover_and_end_lookups")

    def go_back(self, name: str, way: str) -> None:
        rng = self.rng
        if way in ("restore", "start_beside", "start_in_place") and rng.random() < 0.3:
            name = rng.choice(self.copies)
        arguments: list[Any] = [name]
        if way == "salvage":
            arguments = [rng.randrange(100)]
        elif way == "restore_archive":
            arguments = [rng.choice([name, name, None])]
        elif way == "start_in_place":
            arguments.append(rng.choice(["mv", "cp"]))
        if way == "start_beside" or "mv" in arguments:
            self.copies.remove(name)
        self.add(way, *arguments)
        self.has_workers = way == "roll_back_under_workers"


def draw(seed: int) -> list[Action]:
    return Generator(seed).actions


class Player:
    def __init__(self, shop: ChainedShop) -> None:
        self.shop, self.books, self.travel = shop, shop.books, TimeTravel(shop)

    async def play(self, actions: list[Action]) -> None:
        for name, *arguments in actions:
            self.books.note(" ".join(map(str, [name, *arguments])))
            owner = next(each for each in (self, self.travel, self.shop) if hasattr(each, name))
            await getattr(owner, name)(*arguments)
        self.books.note("recover")
        await self.shop.recover()

    async def place(self, *fates: str) -> None:
        orders = self.shop.new_orders(len(fates))
        for order, fate in zip(orders, fates, strict=True):
            calls, failures = FATES[fate]
            self.books.script[charge_of(order)] = list(calls)
            self.books.cancel_script[charge_of(order)] = [(503, "")] * failures
        await self.shop.send(orders)

    async def work(self, calls: int) -> None:
        """Lets the provider get this many calls. There may be less work, or it may be held."""
        total = len(self.books.calls) + calls
        with contextlib.suppress(TimeoutError):
            await until(lambda: len(self.books.calls) >= total, min(1 + calls / 4, 5))

    async def stop_workers(self) -> None:
        await self.shop.wait(self.shop.is_deployed, "the contracts")
        self.shop.kill_workers()

    async def kill_workers(self) -> None:
        count = len(self.shop.workers)
        self.shop.kill_workers()
        await self.shop.start_workers(count)

    async def kill_daemon(self) -> None:
        await self.shop.stop(cleanly=False)
        await self.shop.start()

    async def omit_failed_step(self) -> None:
        self.shop.billing.cancels = False

    async def deploy(self, change: str) -> None:
        shop = self.shop
        if change == "add_group":
            shop.stages.append(Stage("orders", "screening"))
        elif change == "add_step_and_queue":
            shop.paying.pushes = [("invoices", None)]
            shop.stages.append(Stage("invoices", "invoicing"))
        elif change == "add_failed_step":
            shop.billing.cancels = True
        elif change == "order_payouts":
            shop.paying.ordered = True
        else:
            shop.billing.grace = GRACE + 1
        await self.kill_workers()

    async def reopen(self) -> None:
        if orders := sorted(self.books.cancelled.intersection(await self.shop.dead_orders())):
            await self.shop.reopen(orders[-1])

    async def recover_and_end_lookups(self) -> None:
        await self.shop.recover()
        await self.shop.combctl("contracts", "end-lookups", "--yes")
