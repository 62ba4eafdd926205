"""Every library against a deployment of two shards. `QUEUE` is spread, and `orders-auto` has automatic partitions."""

import asyncio
import re
import signal
import ssl
from collections.abc import AsyncIterator
from urllib.parse import quote

import pytest
import trustme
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
    names,
    owner,
    push,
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
    for shard in deployment.shards:
        assert (await shard.request("GET", f"timers/{quote(QUEUE, safe='')}?mode=count"))["count"] == 0

    # The message may be pending on the shard that is down.
    deployment.shards[1].kill()
    assert "error" in (await produce(shop, {"id": "unknown", "cancel": True}, retry_for=0.3))["unknown"]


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
    second.nodes[0].start(Node(deployment).data)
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
    await shop.fails_with("requires a contract", worker)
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
