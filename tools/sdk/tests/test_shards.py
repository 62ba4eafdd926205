"""Every library against a deployment of two shards. `QUEUE` is spread, and `orders-auto` has automatic partitions."""

import asyncio
import re
import signal
import ssl
import time
from collections.abc import AsyncIterator
from urllib.parse import quote

import jwt
import pytest
import trustme
from aiohttp import web
from doubles import LOST_REQUEST, LOST_RESPONSE, Behaviour
from producers import start_producer
from shards import (
    Deployment,
    Node,
    Shard,
    Table,
    configure,
    deployment_in,
    drained,
    inactive,
    names,
    owner,
    push,
    rejection,
    stored,
    stored_ids,
    totals,
)
from shop import CONTRACT, GROUP, QUEUE, Process, Shop, exit_status, kill, until

AUTO = "orders-auto"
RULES = [{"prefix": "orders/"}, {"prefix": AUTO, "autoPartitions": True}, {"prefix": "pinned", "shards": [1]}]
# The partitions and ids of each shard.
ON = [names(0, 12), names(1, 12)]
A, B = ON[0][0], ON[1][0]


@pytest.fixture
async def empty(shop: Shop) -> AsyncIterator[Deployment]:
    kill(shop.daemon)
    async with deployment_in(shop.directory) as deployment:
        yield deployment


@pytest.fixture
async def deployment(shop: Shop, empty: Deployment) -> Deployment:
    """Workers get only the URL of shard 0."""
    shop.url = empty.add_daemon().url
    empty.add_daemon()
    await empty.publish(*RULES)
    return empty


async def called(shop: Shop, *orders: str) -> None:
    """The limit is shorter than a long poll, so that none may delay a message."""
    await until(lambda: set(orders) <= set(shop.provider.calls), 18)


async def outcomes(shop: Shop, producer: Process) -> dict[str, Table]:
    assert await exit_status(producer) == 0
    return {report["id"]: report for report in shop.reports("push")}


async def produce(shop: Shop, *tasks: Table | list[Table], **settings: object) -> dict[str, Table]:
    return await outcomes(shop, start_producer(shop, list(tasks), **settings)[0])


def errors(reports: dict[str, Table]) -> dict[str, str]:
    return {id: report["error"] for id, report in reports.items() if "error" in report}


def returned(shop: Shop) -> set[str]:
    return {report["id"] for report in shop.reports("push")}


async def gate(shard: Shard) -> Table:
    """A call that waits for a full queue until `open_gate`, which keeps its producer running."""
    await configure(shard, queue="gate", maxBacklog={"messages": 1})
    await shard.request("POST", "push", {"items": [{"queue": "gate", "payload": 0}]})
    return {"id": "gate", "queue": "gate"}


async def open_gate(shard: Shard) -> None:
    await configure(shard, queue="gate", maxBacklog=False)


async def delay(deployment: Deployment, id: str, *partitions: str) -> None:
    for partition in partitions:
        operation = {"op": "push", "queue": QUEUE, "partition": partition, "txn": id, "data": 0, "delayMs": 3600_000}
        await deployment.shards[owner(partition)].request("POST", "timers", {"operations": [operation]})


async def timers(deployment: Deployment) -> list[int]:
    path = f"timers/{quote(QUEUE, safe='')}?mode=count"
    return [(await shard.request("GET", path))["count"] for shard in deployment.shards]


def require_tokens(shop: Shop, shard: Shard, secret: str, role: str = "read-write") -> None:
    """Restarts the shard with this secret, and gives later workers a token that is signed with it."""
    (path := shop.directory / f"secret-{secret}").write_text(secret * 64)
    node = shard.nodes[0]
    node.flags = [*(flag for flag in node.flags if not flag.startswith("--auth")), f"--auth-secret-file={path}"]
    shard.start()
    shop.env["COMB_TOKEN"] = jwt.encode({"sub": "shop", "role": role}, secret * 64)


async def test_pushes_are_split_and_keep_their_order(shop: Shop, deployment: Deployment) -> None:
    shop.url = deployment.shards[1].url
    pairs = list(zip(*ON, strict=True))[:6]
    tasks = [
        [{"id": f"{a}.{n}", "partition": a, "together": [{"id": f"{b}.{n}", "partition": b}]} for n in range(5)]
        for a, b in pairs
    ]
    # These start before the map is known.
    racing = [{"id": f"race.{n:02}", "partition": f"é{{{A}}}"} for n in range(20)]
    others = [{"id": "plain", "queue": "plain"}, {"id": "pinned", "queue": "pinned"}, {"id": "keyless"}]
    others += [{"id": id, "queue": AUTO} for id in (A, B, f"{{{B}}}2")]
    reports = await produce(shop, *racing, *tasks, *others)
    assert errors(reports) == {}
    for number, shard in enumerate(deployment.shards):
        for partition in ON[number][:6]:
            assert await stored_ids(shard, partition) == [f"{partition}.{n}" for n in range(5)]
    assert [each["partition"] for each in reports[f"{A}.4"]["results"]] == [A, B]
    raced = await stored_ids(deployment.shards[0], f"é{{{A}}}")
    # Tasks start in order, but threads do not.
    assert (sorted(raced) if shop.language == "python-sync" else raced) == [call["id"] for call in racing]
    assert await stored_ids(deployment.shards[owner("Default")], "Default") == ["keyless"]
    for queue, expected in (("plain", [1, 0]), ("pinned", [0, 1]), (AUTO, [1, 2])):
        assert await totals(*deployment.shards, queue=queue) == expected


@pytest.mark.parametrize("consume", [True, False])
async def test_all_shards_share_one_concurrency_limit(shop: Shop, deployment: Deployment, consume: bool) -> None:
    await configure(*deployment.shards)
    orders, running, peak, handle = ON[0] + ON[1], 0, 0, shop.provider.charge

    async def counting(request):
        nonlocal running, peak
        peak = max(peak, running := running + 1)
        try:
            return await handle(request)
        finally:
            running -= 1

    shop.provider.charge, shop.provider.default = counting, lambda: Behaviour(seconds=0.05)
    await push(deployment, *orders)
    shop.worker(consume=consume, concurrency=3, start="all")
    await drained(*deployment.shards)
    assert (sorted(shop.provider.calls), peak) == (sorted(orders), 3)
    assert {owner(order) for order in shop.provider.calls[:12]} == {0, 1}


async def test_an_idle_shard_holds_no_capacity(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    worker = shop.worker(consume=True, concurrency=1)
    for order in (B, ON[1][1], A, ON[1][2], ON[0][1]):
        await push(deployment, order)
        await called(shop, order)
    worker.terminate()
    assert await exit_status(worker) == 0
    await drained(*deployment.shards)
    assert len(shop.provider.calls) == 5


async def test_running_clients_follow_a_node_that_becomes_shard_0(shop: Shop, empty: Deployment) -> None:
    shop.url = (first := empty.add_daemon()).url
    spread = [{"id": f"{name}.{n}", "partition": name} for n in range(2) for name in (B, A)]
    producer, _ = start_producer(shop, [[{"id": "m", "queue": "mail"}, await gate(first), *spread]])
    worker = shop.worker(consume=True, mail=True)
    await called(shop, "m")
    await empty.publish()
    await first.request("POST", "push", {"items": [{"queue": "mail", "payload": {"id": "n"}}]})
    await called(shop, "n")

    # Each pop creates the queue, and shard 0 accepts the rule only without it. The restart ends the long polls.
    worker.send_signal(signal.SIGSTOP)
    first.start()
    await first.request("DELETE", f"resources/queues/{quote(QUEUE, safe='')}")
    empty.add_daemon()
    await empty.publish(*RULES)
    worker.send_signal(signal.SIGCONT)
    await open_gate(first)
    assert errors(await outcomes(shop, producer)) == {}
    await called(shop, *(call["id"] for call in spread))
    for name in (A, B):
        assert [order for order in shop.provider.calls if order.startswith(f"{name}.")] == [f"{name}.0", f"{name}.1"]


@pytest.mark.parametrize(("down", "consume"), [(1, False), (0, True)])
async def test_a_shard_that_is_down_delays_only_its_own_messages(
    shop: Shop, deployment: Deployment, down: int, consume: bool
) -> None:
    failing, healthy, late, prompt = deployment.shards[down], deployment.shards[1 - down], ON[down], ON[1 - down]
    await configure(*deployment.shards)
    shop.url = healthy.url
    failing.kill()
    shop.worker(consume=consume, start="all", lease=3)
    for turn in (0, 1):
        calls = [{"id": name, "partition": name} for name in (late[turn], prompt[turn])]
        producer, _ = start_producer(shop, calls)
        await called(shop, prompt[turn])
        await until(lambda: failing.url in shop.log())
        assert late[turn] not in returned(shop)
        failing.start()
        assert errors(await outcomes(shop, producer)) == {}
        await called(shop, late[turn])
        await drained(*deployment.shards)
        failing.kill()
    assert len(shop.provider.calls) == 4


async def test_effects_with_generated_ids_are_looked_up_on_every_shard(shop: Shop, deployment: Deployment) -> None:
    orders = ON[0][:3] + ON[1][:3]
    for first, second, _ in (orders[:3], orders[3:]):
        shop.provider.script |= {first: [LOST_RESPONSE], second: [LOST_REQUEST]}
    shop.worker(confirmed=True, timeout=1, grace=0, start="all", concurrency=4)

    async def contracts() -> bool:
        return all([(await shard.request("GET", "contracts"))["contracts"] for shard in deployment.shards])

    await until(contracts)
    calls = [{"id": order, "partition": order, "transaction_id": None} for order in orders]
    assert errors(await produce(shop, *calls)) == {}
    await until(lambda: len(shop.provider.database.paid) == len(orders))
    await drained(*deployment.shards)
    assert sorted(shop.provider.charged) == sorted(orders)
    for order in orders:
        shard = deployment.shards[owner(order)]
        (record,) = await stored(shard, order)
        assert re.fullmatch(rf"\{{{order}\}}[0-9a-f-]{{36}}", record["transactionId"])
        assert (await shard.request("GET", f"operations/{shop.provider.keys[order]}"))["state"] == "acknowledged"


async def test_a_relay_claims_operations_on_every_shard(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await push(deployment, A, B)
    shop.worker(handoff=True, lookup=False, start="all")
    await called(shop, A, B)
    await drained(*deployment.shards)
    keys = [shop.provider.keys[order] for order in (A, B)]
    assert await exit_status(shop.worker(relay=keys)) == 0
    for shard, key in zip(deployment.shards, keys, strict=True):
        assert (await shard.request("GET", f"operations/{key}"))["verdict"] == "complete"


@pytest.mark.parametrize("source", [0, 1])
async def test_a_queue_is_created_with_the_options_of_another_shard(
    shop: Shop, deployment: Deployment, source: int
) -> None:
    await configure(deployment.shards[source], retryLimit=7, dedupWindowSeconds=99)
    assert errors(await produce(shop, {"id": "a", "partition": ON[1 - source][0]})) == {}
    previews = [await shard.request("POST", "configure/preview", {"queue": QUEUE}) for shard in deployment.shards]
    assert previews[0]["current"] == previews[1]["current"] and previews[0]["current"]["retryLimit"] == 7


async def test_a_new_queue_waits_for_the_first_shard_which_may_have_its_options(
    shop: Shop, deployment: Deployment
) -> None:
    first, second = deployment.shards
    first.kill()
    shop.url = second.url
    assert errors(await produce(shop, {"id": "a", "partition": B}, retry_for=0.3)).keys() == {"a"}
    assert await second.counts() == {}


async def test_running_clients_follow_a_shard_to_another_url(shop: Shop, deployment: Deployment) -> None:
    first, second = deployment.shards
    calls = [{"id": "before", "partition": B}, await gate(first), {"id": "after", "partition": B}]
    producer, _ = start_producer(shop, [calls])
    shop.worker(consume=True, lease=3)
    await called(shop, "before")
    await drained(second)
    second.nodes[0].relocate()
    second.start()
    await deployment.publish()
    await open_gate(first)
    assert errors(await outcomes(shop, producer)) == {}
    await called(shop, "after")


async def test_delayed_messages_are_routed_and_cancelled(shop: Shop, deployment: Deployment) -> None:
    def delayed(id: str, partition: str, delay: float = 3600) -> Table:
        return {"id": id, "partition": partition, "delay": delay}

    others = [delayed("b", B), delayed("c", B), delayed("d", A, 0), delayed("e", B, 0), {"id": "f", "partition": B}]
    cancels = [{"id": f"cancel {id}", "transaction_id": id, "cancel": True} for id in "abx"]
    cancels.append({"id": "cancel c", "transaction_id": "c", "cancel": {"partition": B}})
    reports = await produce(shop, [delayed("a", A) | {"together": others}, *cancels])
    assert errors(reports) == {}
    assert [reports[f"cancel {id}"]["cancelled"] for id in "abcx"] == [True, True, True, False]
    shop.worker(consume=True)
    await called(shop, *"def")
    assert await timers(deployment) == [0, 0]

    # The message may be pending on the shard that is down.
    deployment.shards[1].kill()
    assert "shard 1" in errors(await produce(shop, {"id": "unknown", "cancel": True}, retry_for=0.3))["unknown"]


async def test_a_cancel_is_warned_if_its_message_waits_on_another_shard(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await delay(deployment, "a", A)
    for id, is_warned in (("unknown", False), ("a", True)):
        reports = await produce(shop, {"id": id, "cancel": {"partition": B}})
        assert reports[id]["cancelled"] is False
        assert ("waits in another partition" in shop.log()) == is_warned
    assert await timers(deployment) == [1, 0]


async def test_an_id_that_is_delayed_on_several_shards_is_not_cancelled(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await delay(deployment, "a:%", A, B)
    await delay(deployment, "b", A, B, ON[1][1])
    reports = await produce(shop, *({"id": id, "cancel": True} for id in ("a:%", "b")))
    assert errors(reports) == dict.fromkeys(("a:%", "b"), "timers_bad_request")
    assert await timers(deployment) == [2, 3]


async def test_a_token_that_cannot_read_still_cancels(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await delay(deployment, "a", B)
    await delay(deployment, "c", A, B, ON[1][1])
    for shard in deployment.shards:
        require_tokens(shop, shard, "s", "write-only")
        await shard.listening()
    reports = await produce(shop, [{"id": id, "cancel": True} for id in "bac"])
    assert errors(reports) == {"c": "timers_bad_request"}
    assert [reports[id]["cancelled"] for id in "ab"] == [True, False]


@pytest.mark.parametrize("action", ["cancel", "create", "consume", "effect"])
async def test_a_frozen_shard_delays_a_new_client_briefly(shop: Shop, deployment: Deployment, action: str) -> None:
    (first, second), starts = deployment.shards, list[float]()

    async def record(request: web.BaseRequest) -> None:
        starts.extend([time.monotonic()] if "Comb-Shard" in request.headers else [])

    (await first.proxied()).intercept = record
    shop.url = first.url
    if action != "create":
        await configure(first, second)
        await push(deployment, A)
    if action == "cancel":
        await delay(deployment, "x", A)
    second.nodes[0].process.send_signal(signal.SIGSTOP)
    if action in ("cancel", "create"):
        start_producer(shop, [{"id": "x", "partition": A, "cancel": action == "cancel" or None}])
        (report,) = await until(lambda: shop.reports("push"))
        assert report.get("cancelled") or report.get("results")
    else:
        shop.worker(consume=action == "consume", start="all")
        await called(shop, A)
    assert time.monotonic() - starts[0] < 5  # the timeout of a request that sets up a queue or a group
    await until(lambda: "shard 1" in shop.log())


@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_shard_with_another_secret_counts_as_down(shop: Shop, deployment: Deployment, is_listed: bool) -> None:
    first, second = deployment.shards
    await configure(first, second)
    await push(deployment, A, B)
    require_tokens(shop, second, "mistyped")
    require_tokens(shop, first, "s")
    await first.listening()
    await second.listening()
    shop.url = f"{second.url},{first.url}" if is_listed else first.url
    worker = shop.worker(consume=True)
    await called(shop, A)
    await until(lambda: "compare their auth settings" in shop.log())
    require_tokens(shop, second, "s")
    await called(shop, B)
    for shard in deployment.shards:
        require_tokens(shop, shard, "rotated")
    assert await exit_status(worker) == 1


async def test_a_removed_shard_is_not_contacted_until_its_position_is_filled(
    shop: Shop, deployment: Deployment
) -> None:
    strays = await deployment.add_removed()
    await deployment.publish()
    await configure(*deployment.shards)
    await push(deployment, A, B)
    worker = shop.worker(handoff=True, lookup=False, start="all")
    await called(shop, A, B)
    await drained(*deployment.shards)
    kill(worker)
    assert await exit_status(shop.worker(relay=[shop.provider.keys[B]])) == 0
    await shop.fails_with("no_such_operation", shop.worker(relay=["0" * 32]))
    first = deployment.shards[0]
    calls = [{"id": "early", "queue": "plain"}, await gate(first), {"id": "a", "queue": "new"}]
    producer, _ = start_producer(shop, [calls])
    await until(lambda: "early" in returned(shop))
    deployment.removed.clear()
    third = deployment.add_daemon()
    await deployment.publish({"prefix": "new", "shards": [2]})
    await open_gate(first)
    assert errors(await outcomes(shop, producer)) == {}
    assert (await totals(third, queue="new"), strays) == ([1], [])


@pytest.mark.parametrize("is_first", [True, False])
async def test_clients_start_while_a_shard_is_inactive(shop: Shop, deployment: Deployment, is_first: bool) -> None:
    proxy = await deployment.shards[0 if is_first else 1].proxied()
    await deployment.publish()
    shop.url, proxy.intercept = deployment.shards[0].url, inactive
    shop.worker(start="all")
    producer, _ = start_producer(shop, [{"id": name, "partition": name} for name in (A, B)])
    await until(lambda: shop.log().count("shard_inactive") >= 2)
    proxy.intercept = None
    assert errors(await outcomes(shop, producer)) == {}
    await called(shop, A, B)
    await drained(*deployment.shards)
    assert len(shop.provider.calls) == 2


@pytest.mark.parametrize("rules", [[], RULES])
async def test_a_worker_leaves_an_inactive_shard_for_its_replacement(
    shop: Shop, empty: Deployment, rules: list[Table]
) -> None:
    async def order(name: str) -> None:
        item = {"queue": "mail", "payload": {"id": name}}
        await empty.shards[0].request("POST", "push", {"items": [item]})
        await called(shop, name)

    proxy, copy = await (original := empty.add_daemon()).proxied(), Node(empty)
    empty.add_daemon()
    await empty.publish(*rules)
    shop.url = original.url
    await empty.combctl(f"--data={original.nodes[0].data}", "restore", copy.data)
    shop.worker(consume=True, queue="mail")
    await order("before")
    proxy.intercept = inactive
    original.kill()
    empty.shards[0] = Shard(empty, [copy])
    copy.start()
    await empty.publish()
    await order("after")


async def test_an_attempt_waits_for_an_unconfirmed_shard(shop: Shop, deployment: Deployment) -> None:
    second, rejected = deployment.shards[1], list[float]()

    async def unconfirmed(request: web.BaseRequest) -> web.Response | None:
        if request.path != "/api/v1/operations/batch":
            return None
        rejected.append(time.monotonic())
        return rejection(503, "shard_unconfirmed")

    (proxy := await second.proxied()).intercept = unconfirmed
    await deployment.publish()
    await configure(*deployment.shards)
    await push(deployment, B)
    shop.worker(start="all", timeout=2, contract={"terminal": {"afterAttempts": 1}})
    await until(lambda: rejected and rejected[-1] - rejected[0] > 2)  # longer than the call may wait for its attempt
    assert shop.provider.calls == []
    proxy.intercept = None
    await called(shop, B)
    await drained(second)
    (operation,) = await second.operations(quote(QUEUE, safe=""))
    assert (operation["state"], operation["failures"], shop.provider.calls) == ("acknowledged", 0, [B])


@pytest.mark.parametrize("partition", [None, ON[1 - owner("Default")][0]])
async def test_a_schedule_lives_with_its_partition(shop: Shop, deployment: Deployment, partition: str | None) -> None:
    named = {"name": f"{{{partition}}}tick", "partition": partition} if partition else {}
    shop.worker(consume=True, schedule={"every": 1, "data": {"id": "tick"}} | named)
    await called(shop, "tick")
    counts = [len((await shard.request("GET", "schedules"))["schedules"]) for shard in deployment.shards]
    assert counts == [int(number == owner(partition or "Default")) for number in (0, 1)]


async def test_one_order_cannot_reach_two_ledgers(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    for shard in deployment.shards:
        await shard.request("PUT", CONTRACT.removeprefix("/api/v1/"), {"attemptMaxSeconds": 200})
    calls = [{"id": name, "partition": name, "transaction_id": "4711"} for name in (A, B)]
    tagged = {"id": "tagged", "partition": B, "transaction_id": f"{{{B}}}4711"}
    assert errors(await produce(shop, *calls, tagged)) == {A: "cross_shard", B: "cross_shard"}
    assert await totals(*deployment.shards) == [0, 1]
    await shop.fails_with("cross_shard", shop.worker(group="other", contract={"operationKey": "/id"}))


@pytest.mark.parametrize("consume", [True, False])
async def test_a_new_group_skips_nothing_on_a_shard_that_it_reaches_late(
    shop: Shop, deployment: Deployment, consume: bool
) -> None:
    first, second = deployment.shards
    await configure(first, second)
    await push(deployment, A, B)
    second.kill()
    worker = shop.worker(consume=consume, start="new")

    async def is_registered() -> bool:
        return any(group["name"] == GROUP for group in await first.request("GET", "consumer-groups"))

    await until(is_registered)
    kill(worker)
    second.start()
    await push(deployment, ON[0][1], ON[1][1])
    shop.worker(consume=consume, start="new")
    await called(shop, ON[0][1], ON[1][1])
    await drained(first, second)
    assert len(shop.provider.calls) == 2


async def test_the_error_of_a_split_push_says_which_messages_were_stored(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards, maxBacklog={"messages": 2})
    await push(deployment, *ON[1][:2])
    call = {"id": "a", "partition": B, "together": [{"id": "b", "partition": A}, {"id": "c", "partition": A}]}
    report = (await produce(shop, call, retry_for=0.5))["a"]
    assert (report["error"], report["stored"]) == ("backlog_full", [False, True, True])
    assert await totals(*deployment.shards) == [2, 2]


@pytest.mark.parametrize("is_staging", [False, True])
async def test_another_daemon_at_the_url_of_a_shard_is_not_used(
    shop: Shop, deployment: Deployment, is_staging: bool
) -> None:
    first, second = deployment.shards
    await configure(first, second)
    other = Shard(deployment, [Node(deployment)])
    if not is_staging:  # a daemon that starts there without a queue becomes inactive
        other.start()
        await configure(other)
        other.kill()
    second.nodes[0].start(other.nodes[0].data)
    if is_staging:
        staging = Deployment(shop.directory, deployment.cleanup, deployment.http)
        staging.shards = [staging.add_daemon(), second]
        for _ in range(3):  # a higher version
            await staging.publish()
        await staging.publish(*RULES)
    await configure(second)
    await push(deployment, B)
    shop.worker(consume=True)
    calls = [{"id": name, "partition": name} for name in (A, ON[1][1])]
    assert errors(await produce(shop, *calls, retry_for=1)).keys() == {ON[1][1]}
    await called(shop, A)
    assert (shop.provider.calls, await totals(second)) == ([A], [1])
    assert await second.request("GET", "consumer-groups") == []


async def test_a_restored_copy_does_not_send_its_clients_to_the_original(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await push(deployment, A, B)
    copy = Node(deployment)
    await deployment.combctl(f"--data={deployment.shards[0].nodes[0].data}", "restore", copy.data)
    copy.start()
    assert not (await Shard(deployment, [copy]).request("GET", "shards"))["active"]
    shop.url = copy.url
    worker = shop.worker(consume=True)
    await until(lambda: "shard_inactive" in shop.log())
    assert errors(await produce(shop, {"id": "a", "partition": B}, retry_for=0.5)) == {"a": "shard_inactive"}
    assert (shop.provider.calls, worker.poll(), await totals(*deployment.shards)) == ([], None, [1, 1])


async def test_a_replaced_shard_that_still_runs_gets_no_new_client(shop: Shop, deployment: Deployment) -> None:
    original, copy = deployment.shards[0], Node(deployment)
    await deployment.combctl(f"--data={original.nodes[0].data}", "restore", copy.data)
    deployment.shards[0] = Shard(deployment, [copy])
    copy.start()
    await deployment.publish()
    assert errors(await produce(shop, {"id": "a", "partition": A})) == {}
    assert await totals(original, deployment.shards[0]) == [0, 1]


@pytest.mark.parametrize("is_copy", [False, True])
async def test_an_effect_repeats_its_start_up_only_on_a_shard_that_was_replaced(
    shop: Shop, deployment: Deployment, is_copy: bool
) -> None:
    (first, original), node, contract = deployment.shards, Node(deployment), CONTRACT.removeprefix("/api/v1/")
    await configure(first, original)
    await push(deployment, B)  # precedes the group's start, also in the copy
    if is_copy:
        await deployment.combctl(f"--data={original.nodes[0].data}", "restore", node.data)
    worker = shop.worker(start="new", timeout=3, grace=0)  # on the copy, the first call waits for both

    async def has_contract() -> bool:
        return bool((await deployment.shards[1].request("GET", "contracts"))["contracts"])

    await until(has_contract)
    original.kill()
    deployment.shards[1] = second = Shard(deployment, [node])
    second.start()
    await deployment.publish()
    await until(has_contract)
    await push(deployment, A, ON[1][1])
    await called(shop, A, ON[1][1])

    async def is_settled() -> bool:
        return (await second.request("GET", f"operations/{shop.provider.keys[ON[1][1]]}"))["state"] == "acknowledged"

    await until(is_settled)
    await second.request("DELETE", contract)
    await push(deployment, ON[1][2])
    await shop.fails_with("because it was deleted", worker)
    assert sorted(shop.provider.calls) == sorted([A, ON[1][1]])


async def test_a_client_with_tls_does_not_follow_the_map_to_plain_http(shop: Shop, empty: Deployment) -> None:
    authority, ca, pem = trustme.CA(), str(shop.directory / "ca.pem"), str(shop.directory / "identity.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    empty.tls, shop.env["COMB_CA_CERT"] = ssl.create_default_context(cafile=ca), ca
    shop.url = empty.add_daemon(f"--tls-cert-file={pem}", f"--tls-key-file={pem}").url
    plain = empty.add_daemon()
    await empty.publish(*RULES)
    await configure(*empty.shards)
    async with asyncio.timeout(30):  # it is not retried
        assert plain.url in errors(await produce(shop, {"id": "a", "partition": B}))["a"]
    assert await totals(plain) == [0]


async def test_a_worker_and_a_producer_stop_at_an_older_shard(shop: Shop, deployment: Deployment) -> None:
    await configure(*deployment.shards)
    await push(deployment, B)
    (proxy := await deployment.shards[1].proxied()).health = {"version": "0.5.0"}
    await deployment.publish()
    await shop.fails_with(f"the daemon at {proxy.url} has version 0.5.0", shop.worker(consume=True))
    producer, _ = start_producer(shop, [[{"id": A, "partition": A}, {"id": "b", "partition": B}]])
    assert await exit_status(producer) == 0
    assert ["upgrade the daemon first" in each.get("error", "") for each in shop.reports("push")] == [False, True]
    assert B not in shop.provider.calls
    assert [path for path, _ in proxy.requests if not path.startswith("/api/v1/shards")] == []
