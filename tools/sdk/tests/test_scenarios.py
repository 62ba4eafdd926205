"""Runs the scenarios in scenarios/*.toml against every library.

A scenario is a table with a list of `steps`. Each key of a step names a method of `Steps`, and they run in the order
written. With `variants`, it runs once per entry, whose settings apply to all its workers. An order is one character.
`languages` restricts it to the libraries that have the feature. A limit of "default" is left to the library.
"""

import asyncio
import contextlib
import copy
import inspect
import tomllib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest
from cluster import Cluster
from comb_worker import Push
from disturbances import DisturbanceSteps
from doubles import BROKEN, DECLINED, FATAL, LOST_REQUEST, LOST_RESPONSE, STUCK, Behaviour, busy, proxy_to
from producers import ProducerSteps
from recurring import TimedSteps
from shop import CONTRACT, CONTROLS, GROUP, LANGUAGES, LIMITS, QUEUE, Shop, exit_status, kill, supervised, until

Table = dict[str, Any]
SPAN_KINDS = {"send": "producer", "process": "consumer", "confirm": "internal", "conclude": "internal"}


def select(actual: Any, expected: Any) -> Any:
    """The fields of `actual` that `expected` names. An empty table selects all."""
    if expected and isinstance(expected, dict) and isinstance(actual, dict):
        return {name: select(actual.get(name), value) for name, value in expected.items()}
    return actual


def check_conventions(span: Table, operation: str) -> None:
    assert (span["name"], span["span_kind"]) == (f"{operation} {QUEUE}", SPAN_KINDS[operation])
    expected = {"system": "comb", "operation.name": operation, "destination.name": QUEUE}
    if SPAN_KINDS[operation] != "internal":
        expected["operation.type"] = operation
    if operation == "process":
        expected |= {"consumer.group.name": GROUP, "destination.partition.id": "Default"}
        assert span["links"] == ([span["parent"]] if span["parent"] else [])
    attributes = span["attributes"]
    assert {name: attributes.get(f"messaging.{name}") for name in expected} == expected
    assert attributes["messaging.message.id"] and ("error.type" in attributes) == span["error"]
    assert "secret" not in str(attributes)


class Steps(DisturbanceSteps, ProducerSteps, TimedSteps):
    def __init__(self, shop: Shop, variant: Table, cleanup: contextlib.AsyncExitStack) -> None:
        self._shop, self._provider, self._variant, self._cleanup = shop, shop.provider, variant, cleanup
        self._cluster, self._respond = Cluster(shop, cleanup), asyncio.Event()

    # Actions

    def script(self, orders: dict[str, list[str | Table]]) -> None:
        """Sets what the provider does with the next calls for each order: a name, or the fields of a `Behaviour`."""
        named = {
            "success": Behaviour(),
            "error": Behaviour(500),
            "busy": busy(0),
            "broken": BROKEN,
            "fatal": FATAL,
            "declined": DECLINED,
            "lost_request": LOST_REQUEST,
            "lost_response": LOST_RESPONSE,
            "held": Behaviour(respond_when=self._respond),
            "blocked": Behaviour(blocks_until=self._unblocked),
            "stuck": STUCK,
            "ignored": Behaviour(charge_after=None, respond_when=asyncio.Event()),
        }

        def custom(held: bool = False, **fields: Any) -> Behaviour:
            return named["held" if held else "success"]._replace(**fields)

        for names, calls in orders.items():
            for order in names:
                self._provider.script[order] = [named[it] if isinstance(it, str) else custom(**it) for it in calls]

    def keeps_failing(self, orders: dict[str, float]) -> None:
        """Every call for these orders fails after so many seconds."""
        for names, seconds in orders.items():
            self._provider.script |= {order: [BROKEN._replace(seconds=seconds)] * 100 for order in names}

    def respond(self, _: bool) -> None:
        """Lets the provider respond to held calls."""
        self._respond.set()

    def hold_again(self, _: bool) -> None:
        self._respond.clear()

    def cancel_responses(self, orders: dict[str, list[tuple[int, str]]]) -> None:
        """Sets the responses to the next calls of each order's failed step."""
        self._provider.cancel_script |= copy.deepcopy(orders)

    async def decide(self, steps: dict[str, str]) -> None:
        """Takes an operator's step for each order."""
        for order, step in steps.items():
            await self._shop.client.step(self._provider.keys[order], step, by="on-call", reason="manually")

    async def push_invalid(self, _: bool) -> None:
        await self._shop.client.push(QUEUE, {})

    def restart_daemon(self, flags: list[str]) -> None:
        kill(self._shop.daemon)
        self._shop.start_daemon(*flags)

    async def originals_expired(self, _: bool) -> None:
        """Waits until the operation of the order a has only the copy in the review queue."""

        async def has_only_copy() -> bool:
            record = await self._shop.client.operation(self._provider.keys["a"])
            return record["inLane"] and record["messages"][0]["partitionId"] != record["deliveries"][0]["partitionId"]

        await until(has_only_copy)

    def lookups_fail(self, fail: bool) -> None:
        self._provider.lookup_fails = lambda: fail

    async def put_contract(self, contract: Table) -> None:
        await self._shop.client.request("PUT", CONTRACT, contract)

    async def push(self, orders: str | dict[str, str]) -> None:
        """Pushes orders, or a table of them by partition."""
        for partition, each in ({"Default": orders} if isinstance(orders, str) else orders).items():
            await self._shop.push(each, partition)

    async def push_apart(self, orders: str) -> None:
        """Pushes each order to its own partition."""
        await self._shop.client.push_many(Push(QUEUE, {"id": order}, partition=order) for order in orders)

    async def push_broken(self, counts: dict[str, int]) -> None:
        """Pushes so many orders to each partition, for which the handler raises."""
        for partition, count in counts.items():
            orders = [f"broken-{len(self._provider.script) + n}" for n in range(count)]
            self._provider.script |= {order: [BROKEN] for order in orders}
            await self._shop.client.push_many(Push(QUEUE, {"id": order}, partition=partition) for order in orders)

    async def push_mail(self, order: str) -> None:
        """Pushes to the additional consumer of a worker with the setting `mail`."""
        await self._shop.client.push("mail", {"id": order})

    async def take_lease(self, _: bool) -> None:
        """Leases the ready messages, like another worker."""
        query = urlencode({"consumerGroup": GROUP, "subscriptionMode": "all", "batch": 8, "partitions": 8})
        path = f"/api/v1/pop/queue/{quote(QUEUE, safe='')}?{query}&leaseSeconds=2"
        lease = (await until(partial(self._shop.client.request, "GET", path)))["leaseId"]

        async def renew() -> None:
            while True:
                await asyncio.sleep(0.2)
                await self._shop.client.request("POST", f"/api/v1/lease/{lease}/extend", {"seconds": 2})

        self._renewal = asyncio.create_task(renew())
        self._cleanup.callback(self._renewal.cancel)

    def end_lease(self, _: bool) -> None:
        """Lets that lease expire."""
        self._renewal.cancel()

    async def expire_leases(self, times: int) -> None:
        for _ in range(times):
            await self.take_lease(True)
            self.end_lease(True)

    async def pause(self, paused: bool) -> None:
        await self._shop.client.request("POST", f"{CONTROLS}/{'pause' if paused else 'resume'}")

    async def limit(self, limits: Table) -> None:
        await self._shop.client.request("PUT", f"{CONTROLS}/limits", limits)

    def _settings(self, settings: Table) -> Table:
        settings = self._variant | settings
        return settings | {name: None for name in LIMITS if settings.get(name) == "default"}

    def supervised_worker(self, settings: Table) -> None:
        start = partial(self._shop.worker, **self._settings(settings))
        self._cleanup.enter_context(supervised([start()], start))

    def worker(self, settings: Table) -> None:
        """Starts the library's order worker. Later steps refer to the newest one."""
        self._worker = self._shop.worker(**self._settings(settings))

    def relay(self, orders: str) -> None:
        self.worker({"relay": [self._provider.keys[order] for order in orders]})

    def terminate(self, _: bool) -> None:
        self._worker.terminate()

    async def terminate_twice(self, _: bool) -> None:
        """Like a service manager and a launcher. Signals without a gap would be merged."""
        self._worker.terminate()
        await self.logged("stopping")
        self._worker.terminate()

    async def keep_terminating(self, _: bool) -> None:
        await until(lambda: self._worker.terminate() or self._worker.poll())

    def kill(self, victim: str) -> None:
        kill({"worker": self._worker, "daemon": self._shop.daemon}[victim])

    async def proxy(self, fields: Table) -> None:
        """Later workers connect through a `Proxy` with these fields."""
        self._proxy = await self._cleanup.enter_async_context(proxy_to(self._shop.url))
        vars(self._proxy).update(copy.deepcopy(fields))
        self._shop.url = self._proxy.url + self._proxy.prefix

    def lose_responses(self, steps: list[str]) -> None:
        self._proxy.faults = dict.fromkeys(steps)

    def proxy_responds(self, responses: list[tuple[int, str]]) -> None:
        self._proxy.own_responses = list(responses)

    async def push_replayed(self, times: int) -> None:
        """Pushes the order a as order-4711, and lets the default group dead-letter and replay it."""
        client = self._shop.client
        await client.push("first", {"id": "a"}, transaction_id="order-4711", headers={"tenant": "1"})
        for left in reversed(range(times)):
            (message,) = await client.pop("first")
            assert (message.transaction_id, message.ack_id.startswith("dlq:")) == ("order-4711", left < times - 1)
            assert (await client.ack(message, "dlq")).success
            await client.request("POST", "/api/v1/dlq/replay?queue=first", {} if left else {"queue": QUEUE})
        await client.request("DELETE", "/api/v1/resources/queues/first")

    def release(self, _: bool) -> None:
        self._proxy.released.set()

    def report_versions(self, fields: Table) -> None:
        self._proxy.health = fields

    async def write_only(self, _: bool) -> None:
        """Gives later workers a token that may only push."""
        self._shop.env["COMB_TOKEN"] = (await self._shop.require_tokens())(role="write-only")

    async def push_until_exit(self, _: bool) -> None:
        async def has_exited() -> bool:
            await self.push_instant(1)
            return self._worker.poll() is not None

        await until(has_exited)

    async def restrict(self, limits: Table) -> None:
        """Restarts the daemon with `flags`, and gives later workers a token for the queues in `scope`."""
        issue = await self._shop.require_tokens(*limits["flags"])
        self._shop.env["COMB_TOKEN"] = issue(queues=limits["scope"])

    async def configure(self, queues: dict[str, Table]) -> None:
        for queue, options in queues.items():
            await self._shop.client.request("POST", "/api/v1/configure", {"queue": queue, "options": options})

    async def policy(self, policy: Table) -> None:
        await self._shop.client.request("PUT", "/api/v1/policies/shop", policy)

    async def push_instant(self, count: int) -> None:
        """Pushes orders that a worker completes without the provider, each to its own partition."""
        await self._shop.client.push_many(Push(QUEUE, {"id": "instant"}, partition=f"i{n}") for n in range(count))

    async def cluster(self, action: str) -> None:
        """Calls a method of `Cluster`."""
        await getattr(self._cluster, action)()

    # Expectations that wait

    async def called(self, orders: str) -> None:
        await until(lambda: set(orders) <= set(self._provider.calls))

    async def call_count_reaches(self, count: int) -> None:
        await until(lambda: len(self._provider.calls) >= count)

    async def looked_up(self, times: int) -> None:
        await until(lambda: self._provider.lookups >= times)

    async def logged(self, text: str) -> None:
        await until(lambda: text in self._shop.log())

    async def times_logged(self, counts: dict[str, int]) -> None:
        await until(lambda: all(self._shop.log().count(text) >= count for text, count in counts.items()))

    async def drained(self, _: bool) -> None:
        await self._shop.drained()

    async def mail_drained(self, _: bool) -> None:
        await self._shop.drained(queue="mail")

    async def unfinished(self, messages: int) -> None:
        await self._shop.drained(left=messages)

    async def unleased(self, _: bool) -> None:
        await self._shop.drained(states=("processing",))

    async def leased(self, messages: int) -> None:
        await self._shop.drained(left=messages, states=("processing",))

    async def poll_held(self, _: bool) -> None:
        await until(lambda: self._proxy.held_polls)

    async def permit_expired(self, _: bool) -> None:
        """Lets the time pass in which fetched messages may start without asking the daemon."""
        await asyncio.sleep(0.3)

    async def requests(self, count: int) -> None:
        await until(lambda: self._proxy.writes >= count)

    async def step_held(self, _: bool) -> None:
        await until(lambda: not self._proxy.hold_step)

    async def renewed(self, _: bool) -> None:
        await self.renewed_after(0)

    async def reaches(self, expected: dict[str, str | Table]) -> None:
        """Waits for the state of each order's operation. A table gives the `state` and further fields."""
        for orders, value in expected.items():
            fields = {"state": value} if isinstance(value, str) else value
            for order in orders:
                assert select(await self._shop.reaches(order, fields["state"]), fields) == fields

    async def exits(self, status: int) -> None:
        assert await exit_status(self._worker) == status

    async def fails(self, text: str) -> None:
        await self._shop.fails_with(text, self._worker)

    async def demands_upgrade(self, subject: str) -> None:
        """The library has the version of the real daemon, and names it beside the one that the proxy reports."""
        own, (reported,) = (await self._shop.client.request("GET", "/health"))["version"], self._proxy.health.values()
        await exit_status(self._worker)
        text = f"{subject} at {self._proxy.url} has version {reported}, but this library has version {own}"
        assert f"{text}; upgrade the daemon first" in self._shop.log()

    async def idle(self, expected: Table) -> None:
        await self.exits(0)
        assert [select(report, expected) for report in self._shop.reports("idle")] == [expected]

    async def uses_leader(self, _: bool) -> None:
        """Pushes orders until one is attempted directly at the leader, before a request of the worker can time out."""
        async with asyncio.timeout(25):
            while True:
                proxy, order = (await self._cluster.leader()).proxy, f"probe-{len(self._provider.keys)}"
                before = proxy.steps["attempt"]
                await self._shop.client.push(QUEUE, {"id": order})
                await self._shop.reaches(order)
                if proxy.steps["attempt"] > before:
                    return
                await asyncio.sleep(0.3)

    async def trace(self, expected: list[str]) -> None:
        """The path of each exported span from its root. A parent that was not exported appears as its id."""
        await until(lambda: len(self._shop.reports("span")) >= len(expected))
        spans = {span["id"]: span for span in self._shop.reports("span")}

        def path(span: Table) -> str:
            name = str(span["name"].split()[0])
            if name in SPAN_KINDS:
                check_conventions(span, name)
            name += " (failed)" if span["error"] else ""
            if parent := spans.get(span["parent"]):
                assert parent["trace"] == span["trace"]
                return f"{path(parent)} > {name}"
            return f"{span['parent']} > {name}" if span["parent"] else name

        assert sorted(map(path, spans.values())) == sorted(expected)

    # Expectations about the present

    def calls(self, orders: str) -> None:
        assert self._provider.calls == list(orders)

    def not_called(self, order: str) -> None:
        assert order not in self._provider.calls

    def call_count(self, count: int) -> None:
        assert len(self._provider.calls) == count

    def max_calls(self, limits: dict[str, int]) -> None:
        for orders, limit in limits.items():
            assert all(1 <= self._provider.calls.count(order) <= limit for order in orders), self._provider.calls

    def not_logged(self, text: str) -> None:
        assert text not in self._shop.log()

    def daemon_did_not_log(self, text: str) -> None:
        assert text not in self._shop.log("daemon.log")

    def timeout(self, seconds: float) -> None:
        """The first call of a handler had about so much time."""
        assert 0.5 * seconds < self._shop.reports("context")[0]["remaining"] <= seconds

    async def contract(self, fields: Table) -> None:
        assert select((await self._shop.client.request("GET", CONTRACT))["contract"], fields) == fields

    def max_connections(self, limit: int) -> None:
        assert len(self._proxy.clients) <= limit

    def max_requests(self, limit: int) -> None:
        print("requests:", self._proxy.writes)
        assert self._proxy.writes <= limit

    def max_health_checks(self, limit: int) -> None:
        assert self._proxy.health_checks <= limit

    def only_health_checks(self, _: bool) -> None:
        assert self._proxy.requests == []

    def sent_steps(self, counts: dict[str, int]) -> None:
        assert self._proxy.steps == counts

    def handled(self, partitions: int) -> None:
        """The handler ran once in each of so many partitions."""
        seen = [report["partition"] for report in self._shop.reports("context")]
        assert len(seen) == len(set(seen)) == partitions

    def sorted_calls(self, orders: str) -> None:
        assert sorted(self._provider.calls) == list(orders)

    def charged(self, orders: str) -> None:
        assert self._provider.charged == list(orders)

    def paid(self, charges: dict[str, str]) -> None:
        assert self._provider.database.paid == charges

    def cancelled(self, calls: list[str]) -> None:
        assert self._provider.cancellations == calls

    def books_agree(self, _: bool) -> None:
        """Each order was charged once, and is marked as paid with that charge."""
        provider = self._provider
        assert provider.books == {key: [provider.database.paid.get(order)] for order, key in provider.keys.items()}

    async def operation(self, expected: dict[str, Table]) -> None:
        for order, fields in expected.items():
            assert select(await self._shop.client.operation(self._provider.keys[order]), fields) == fields

    async def dead_letters(self, reasons: list[str]) -> None:
        assert await self._shop.dead_letters() == reasons

    def contexts(self, expected: list[Table]) -> None:
        """What each call of a handler, lookup or step saw."""
        for report, fields in zip(self._shop.reports("context"), expected, strict=True):
            assert select(report, fields) == fields
            assert 0 < report["remaining"] <= 120
            assert report["data"] is not None


def scenarios() -> Iterator[Any]:
    for path in sorted(Path(__file__).with_name("scenarios").iterdir()):
        for name, scenario in tomllib.loads(path.read_text("utf-8")).items():
            assert scenario.keys() <= {"steps", "variants", "languages"}, name
            for number, variant in enumerate(scenario.get("variants", [{}]), 1):
                for language in scenario.get("languages", LANGUAGES):
                    label = f"{language}-{path.stem}.{name}.{number}"
                    yield pytest.param(language, scenario["steps"], variant, id=label)


@pytest.mark.parametrize(("language", "steps", "variant"), list(scenarios()))
async def test_scenario(shop: Shop, steps: list[Table], variant: Table) -> None:
    async with contextlib.AsyncExitStack() as cleanup:
        interpreter = Steps(shop, variant, cleanup)
        for step in steps:
            for name, argument in step.items():
                print(name, argument)  # shown after a failure
                if inspect.isawaitable(result := getattr(interpreter, name)(argument)):
                    await result
