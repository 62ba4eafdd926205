"""Draws histories of accidents to a deployment from a seed, and plays them.

An order is due once a daemon has confirmed its push. It stops being due only if its loss is reported: by the `status` of
the daemon that took it, or by a `shards rejoin` that the operator has confirmed.
"""

import contextlib
import itertools
import json
import random
import signal
from collections import defaultdict
from datetime import UTC, datetime
from typing import Any

import aiohttp
from chained_books import charge_of
from chained_shop import OPERATOR, ChainedShop, Stage
from histories import Action, Player
from shards import Deployment, Node, Shard, owner
from shop import kill
from time_travel import copy_files

# The choices for each argument of an accident, after the number of a shard.
ACCIDENTS: dict[str, list[list[str]]] = {
    "replace": [["idle", "busy"]],
    "start_empty": [["host", "container"], ["put_back", "rejoin"]],
    "add": [],
    "start_original": [["peers_up", "peers_down"]],
    "clone": [["files", "image"]],
    "kill": [["shard", "all", "workers"]],
    "start_older": [["files", "image"], ["in_place", "elsewhere"], ["put_back", "rejoin"]],
    "move": [["mv", "cp"]],
    "freeze": [],
}
WARNINGS = {"shard_inactive", "shard_unconfirmed"}


def draw(seed: int) -> list[Action]:
    rng = random.Random(seed)
    count = rng.choice([2, 2, 3])
    # Three consecutive seeds cover all accidents.
    names = [*list(ACCIDENTS)[seed % 3 * 3 :][:3], *rng.choices(list(ACCIDENTS), k=2)]
    rng.shuffle(names)
    if "start_original" in names and "replace" not in names[: (first := names.index("start_original"))]:
        names.insert(rng.randint(0, first), "replace")
    for position in reversed([position for position, name in enumerate(names) if name == "add"]):
        names.insert(rng.randint(position + 1, len(names)), "remove")
    actions: list[Action] = [("deploy", count)]
    for name in names:
        choices = [["running", "stopped"]] if name == "remove" else ACCIDENTS[name]
        actions.append((name, rng.randrange(count), *map(rng.choice, choices)))
        actions += [(each,) for each in ("place", "resend", "recover") if rng.random() < 0.5]
    return actions


class ShardPlayer:
    """Each accident ends with the remedy of the runbook, so that all shards run again. Held work may remain."""

    def __init__(self, shop: ChainedShop, deployment: Deployment) -> None:
        self.shop, self.books, self.deployment = shop, shop.books, deployment
        shop.stages = [Stage("orders", "billing")]
        self.shards: list[Node] = []
        """The daemons of the shards that the queue is spread over."""
        self.spares: dict[int, Node] = {}
        """The shards that no rule names."""
        self.former: list[Node] = []
        self.confirmed: dict[Node, set[str]] = defaultdict(set)
        """The confirmed orders in each data directory."""
        self.due: set[str] = set()
        self.given_up: set[str] = set()
        """The orders whose loss the operator has accepted."""
        self._orders = (f"o{number}" for number in itertools.count())

    async def play(self, actions: list[Action]) -> None:
        for name, *arguments in [*actions, ("place",), ("recover",)]:
            self.books.note(" ".join(map(str, [name, *arguments])))
            await getattr(self, name)(*arguments)
            await self.audit()

    async def status(self, node: Node) -> set[str]:
        """The codes of the problems. It is empty only if the command exits with 0."""
        output = await self.shop.combctl("--json", "status", f"--url={node.url}", statuses=(0, 1, 2, 5))
        codes = {each["code"] for each in json.loads(output or "{}").get("problems", [])}
        return (codes or {"failed"}) if self.shop.exit_status else set()

    async def audit(self, node: Node | None = None) -> None:
        """If `status` exits with 0, every due order must be charged without the operator."""
        if not await self.status(node or self.shards[0]):
            await self.shop.wait(lambda: not self._uncharged(self.due), "the due orders, after a status of 0")

    def _uncharged(self, orders: set[str]) -> list[str]:
        self.shop.waiting_for = sorted(order for order in orders if charge_of(order) not in self.books.charged)
        return self.shop.waiting_for

    async def recover(self) -> None:
        async def is_recovered() -> bool:
            self.shop.waiting_for = sorted(problems := await self.status(self.shards[0]))
            if "work_held" in problems:
                await self._combctl("contracts", "release", "orders", "billing", *OPERATOR)
            return not problems

        await self.shop.wait(is_recovered, "a status of 0")

    async def _combctl(self, *arguments: object, via: Node | None = None, statuses: tuple[int, ...] = (0,)) -> str:
        return await self.shop.combctl(*arguments, f"--url={(via or self.shards[0]).url}", statuses=statuses)

    async def _get(self, node: Node, path: str) -> Any:
        return await Shard(self.deployment, [node]).request("GET", path)

    async def _start(self, *nodes: Node) -> None:
        for node in nodes:
            node.start()
        for node in nodes:
            await self._get(node, "shards")

    async def _confirmed_by_peers(self) -> None:
        async def are_confirmed() -> bool:
            codes = await self.status(self.shards[0])
            self.shop.waiting_for = sorted(code for code in codes if code.startswith("shard"))
            return not self.shop.waiting_for

        await self.shop.wait(are_confirmed, "the shards to confirm each other")

    async def _start_worker(self, node: Node) -> None:
        self.shop.url = node.url
        await self.shop.start_workers()

    async def _has_pop(self, node: Node, since: datetime) -> bool:
        time = (await self._get(node, "consumer-groups/billing/queues/orders/limits"))["lastPopAt"]
        return bool(time) and datetime.fromisoformat(time) > since

    async def _push(self, node: Node, order: str) -> bool:
        """Uses plain HTTP, so that no library can protect the daemon."""
        item = {"queue": "orders", "partition": order, "transactionId": order, "payload": order}
        with contextlib.suppress(aiohttp.ClientError):
            async with self.deployment.http.post(f"{node.url}/api/v1/push", json={"items": [item]}) as response:
                self.books.note(f"  push {order} to {node.url}: {response.status}")
                if response.ok:
                    self.confirmed[node].add(order)
                    self.due.add(order)
                return response.ok
        return False

    def _new_order(self, number: int) -> str:
        return next(order for order in self._orders if owner(order, len(self.shards)) == number)

    async def _send(self, *orders: str) -> None:
        for order in orders:
            node = self.shards[owner(order, len(self.shards))]
            await self.shop.wait(lambda node=node, order=order: self._push(node, order), f"the push of {order}")

    async def place(self) -> None:
        await self._send(*map(self._new_order, [*range(len(self.shards))] * 2))

    async def resend(self) -> None:
        await self._send(*sorted(self.given_up))
        self.given_up.clear()

    async def _tempt(self, stray: Node) -> set[str]:
        """Gives a wrong daemon an order of each shard, and a new worker. Returns the orders that it has confirmed."""
        orders = map(self._new_order, range(len(self.shards)))
        taken = {order for order in orders if await self._push(stray, order)}
        await self._start_worker(stray)
        await Player(self.shop).work(6)
        kill(self.shop.workers.pop())
        return taken

    async def _reported(self, stray: Node, taken: set[str]) -> None:
        async def is_reported() -> bool:
            return not self._uncharged(taken) or not WARNINGS.isdisjoint(await self.status(stray))

        await self.shop.wait(is_reported, "a wrong daemon to report that its orders are lost")
        self.due -= taken

    async def _copy(self, node: Node, kind: str) -> Node:
        """An "image" lacks `ORIGIN`, so that only the other shards can recognize it as a copy."""
        copy = Node(self.deployment)
        self.confirmed[copy] = set(self.confirmed[node])
        if kind == "restore":
            await self.shop.combctl("--data", node.data, "restore", copy.data)
        else:
            await copy_files(node.data, copy.data)
        if kind == "image":
            (copy.data / "ORIGIN").unlink()
        return copy

    async def _leave_orders_waiting(self) -> None:
        """A copy that is made next has orders which a second daemon could charge again."""
        self.shop.kill_workers()
        await self.place()

    def _other(self, number: int) -> Node:
        return self.shards[number - 1]

    async def _rejoin(self, number: int, successor: Node, *flags: str) -> None:
        await self._combctl("shards", "rejoin", successor.url, *flags, "--yes", via=self._other(number))
        original, self.shards[number] = self.shards[number], successor
        self.given_up |= self.confirmed[original] - self.confirmed[successor]
        self.due -= self.given_up
        if original.url != successor.url:
            self.former.append(original)

    async def deploy(self, count: int) -> None:
        self.shards = [Node(self.deployment) for _ in range(count)]
        await self._start(*self.shards)
        await self._combctl("shards", "init")
        await self._combctl("shards", "add", *(node.url for node in self.shards[1:]))
        await self._combctl("shards", "rule", "orders", "--spread", "--yes")
        await self._start_worker(self.shards[-1])
        for node in self.shards:

            async def has_contract(node: Node = node) -> bool:
                return bool((await self._get(node, "contracts"))["contracts"])

            await self.shop.wait(has_contract, "the contract")
        await self.place()
        await self._confirmed_by_peers()

    async def replace(self, number: int, workers: str) -> None:
        await self._leave_orders_waiting()
        copy = await self._copy(self.shards[number], "restore")
        if workers == "busy":
            started = datetime.now(UTC)
            await self._start_worker(self.shards[number])
            # A worker that has not read the map cannot find the successor of its only URL.
            await self.shop.wait(lambda: self._has_pop(self._other(number), started), "a pop from another shard")
            await Player(self.shop).work(2)
        await self.place()
        self.shards[number].kill()
        await self._start(copy)
        await self._rejoin(number, copy)
        if workers == "idle":
            await self._start_worker(self._other(number))

    async def start_original(self, number: int, peers: str) -> None:
        """Starts a daemon that was replaced, moved or removed, after the deployment has charged its orders."""
        await self.recover()
        await self.audit()
        original = self.former[-1 - number % len(self.former)]
        stopped = [*self.shards, *self.spares.values()] if peers == "peers_down" else []
        for node in stopped:
            node.kill()
        await self._start(original)
        taken = await self._tempt(original)
        await self._start(*stopped)
        await self._reported(original, taken)
        original.kill()

    async def move(self, number: int, how: str) -> None:
        await self.place()
        node = self.shards[number]
        if how == "mv":
            node.relocate()
        else:
            await node.stop()  # the copy of a killed daemon counts as outdated
            self.former.append(node)
            node = self.shards[number] = await self._copy(node, "files")
        await self._start(node)
        await self._combctl("shards", "urls", number, node.url, via=self._other(number))

    async def _stand_in(self, number: int, stray: Node) -> None:
        """Lets clients use a wrong daemon while the shard is stopped."""
        await self._reported(stray, await self._tempt(stray))
        await self.audit(self._other(number))

    async def start_empty(self, number: int, place: str, remedy: str) -> None:
        """In a container, the file beside the data directory is lost too."""
        await self.place()
        (original := self.shards[number]).kill()
        empty = original.twin()
        original.data.rename(volume := original.data.with_suffix(".volume"))
        if place == "container":
            original.data.with_suffix(".shard").unlink(missing_ok=True)
        await self._start(empty)
        await self._stand_in(number, empty)
        if remedy == "put_back":
            empty.wipe()
            volume.rename(original.data)
            await self._start(original)
            return
        if self.confirmed.pop(empty, None):  # a daemon with messages cannot rejoin
            empty.wipe()
            await self._start(empty)
        await self._rejoin(number, empty, f"--replaces={number}")

    async def start_older(self, number: int, kind: str, place: str, remedy: str) -> None:
        """The copy is from an earlier run. Within one, peers need a second to see a commit (ADR 105)."""
        await self._confirmed_by_peers()  # a copy with unconfirmed writes reports them for an hour
        await self._leave_orders_waiting()
        (original := self.shards[number]).kill()
        older = await self._copy(original, kind)
        await self._start(original)
        await self._confirmed_by_peers()
        await self._start_worker(original)
        await Player(self.shop).work(2 * len(self.shards))
        await self._leave_orders_waiting()
        original.kill()
        if place == "in_place":
            older.port = original.port
        await self._start(older)
        if place == "elsewhere":
            await self._combctl("shards", "urls", number, older.url, via=self._other(number), statuses=(0, 2))
        await self._start_worker(self._other(number))
        await self._stand_in(number, older)
        if remedy == "rejoin":
            await self._rejoin(number, older)
        else:
            older.kill()
            await self._start(original)
            await self._combctl("shards", "urls", number, original.url, via=self._other(number))

    async def clone(self, number: int, kind: str) -> None:
        await self._leave_orders_waiting()
        await (original := self.shards[number]).freeze()
        clone = await self._copy(original, kind)
        original.process.send_signal(signal.SIGCONT)
        await self._start(clone)
        await self._start_worker(original)
        await self._reported(clone, await self._tempt(clone))
        await self.audit()
        clone.kill()

    async def freeze(self, number: int) -> None:
        """The other shards keep working."""
        await self.recover()
        await self.place()
        await (frozen := self.shards[number]).freeze()
        await self._send(order := self._new_order((number + 1) % len(self.shards)))
        assert await self.status(self._other(number)), "status omits a frozen shard"
        await self.shop.wait(lambda: not self._uncharged({order}), "an order of another shard")
        frozen.process.send_signal(signal.SIGCONT)

    async def kill(self, number: int, victim: str) -> None:
        await self.place()
        if victim == "workers":
            self.shop.kill_workers()
            await self._start_worker(self.shards[number])
        else:
            await self._start(*(self.shards if victim == "all" else [self.shards[number]]))

    async def add(self, number: int) -> None:
        await self._start(spare := Node(self.deployment))
        await self._combctl("shards", "add", spare.url, via=self.shards[number])
        self.spares[(await self._get(spare, "shards"))["shard"]] = spare

    async def remove(self, number: int, state: str) -> None:
        removed, spare = self.spares.popitem()
        if state == "stopped":
            spare.kill()
        await self._combctl("shards", "remove", removed, "--yes", via=self.shards[number])
        if state == "running":
            await self._reported(spare, await self._tempt(spare))
        spare.kill()
        self.former.append(spare)
