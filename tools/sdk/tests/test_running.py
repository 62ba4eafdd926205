"""Resends, crashes, logs, tokens and TLS, for every library."""

import asyncio
import itertools
import re
import socket
import time
from functools import partial

import jwt
import trustme
from comb_worker import Client, Push
from doubles import DECLINED, FATAL, Behaviour, Proxy
from shop import QUEUE, Shop, exit_status, kill, supervised, until


async def test_failover_and_resends_repeat_nothing(shop: Shop, proxy: Proxy) -> None:
    proxy.faults = dict.fromkeys(["items", "attempt", "confirm", "acknowledgments"])
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        urls = f"http://127.0.0.1:{closed.getsockname()[1]}, {shop.url}/"
        worker = shop.worker({"COMB_URL": urls}, push=[{"id": "a"}, {"id": "b"}], lookup=False)
        await shop.reaches("b")
        worker.terminate()
        assert await exit_status(worker) == 0
    assert (shop.provider.calls, proxy.faults) == (list("ab"), {})
    assert "rejected" not in shop.log()


async def test_a_payload_that_keeps_killing_the_process_costs_other_tenants_at_most_one_lease(shop: Shop) -> None:
    provider, start = shop.provider, partial(shop.worker, consume=True, concurrency=8, lease=3)
    provider.script["X"] = [FATAL._replace(seconds=0.2)] * 4 + [DECLINED]
    provider.default = lambda: Behaviour(seconds=0.15)
    pushed = dict[str, float]()
    with supervised([start()], start):
        async with asyncio.timeout(120):
            for number in itertools.count():
                pushed[str(number)] = time.monotonic()
                event = Push(QUEUE, {"id": str(number)}, partition=str(number % 19), transaction_id=f"event-{number}")
                await shop.client.push_many([event])
                if number >= 19 and "X" not in provider.calls:
                    await shop.client.push(QUEUE, {"id": "X"}, partition="poison", transaction_id="X")
                if not provider.script["X"]:
                    break
                await asyncio.sleep(0.05)
        await shop.drained()
    # A message runs alone after its lease has expired. What the first crash interrupted was pushed before the second.
    expired = re.findall(r"alone.*event-(\d+)|event-(\d+).*alone", shop.log())
    affected = {"".join(ids) for ids in expired} | {id for id in pushed if len(provider.call_times[id]) > 1}
    assert all(pushed[id] < provider.call_times["X"][1] and len(provider.call_times[id]) <= 2 for id in affected)
    assert await shop.dead_letters() == ["declined"]


async def test_each_failure_is_logged_on_one_line_without_frames_of_the_library(shop: Shop) -> None:
    await shop.client.request("POST", "/api/v1/configure", {"queue": QUEUE, "options": {"retryLimit": 0}})
    ids = [f"order-{number:02}" for number in range(40)]
    shop.provider.default = lambda: Behaviour(500, "out of paper")
    await shop.client.push_many(Push(QUEUE, {"id": id}, transaction_id=id) for id in ids)
    worker = shop.worker(consume=True)
    await shop.drained()
    worker.terminate()
    assert await exit_status(worker) == 0
    lines = shop.log().splitlines()
    for id in ids:
        assert sum(id in line and "out of paper" in line and "orders/" in line for line in lines) == 1
    assert len(lines) < len(ids) + 30
    assert not [line for line in lines if "comb_worker/" in line or "typescript/dist/" in line]


async def test_unrelated_daemons_in_one_list_are_an_error(shop: Shop, proxy: Proxy) -> None:
    (directory := shop.directory / "other").mkdir()
    other = Shop(directory, shop.language)
    try:
        await other.client.request("GET", "/health")
        same = f"{proxy.url},http://127.0.0.1:{shop.port}"
        related, unrelated = (
            shop.worker({"COMB_URL": urls}, consume=True, group=str(urls == same), start="all")
            for urls in (same, f"{proxy.url},{other.url}")
        )

        async def is_logged() -> bool:
            # A client compares the daemons when it sends a request.
            for each in (shop, other):
                await each.push("a")
            return f"{other.url} are not one cluster" in shop.log()

        await until(is_logged)
        assert (await exit_status(unrelated), related.poll()) == (1, None)
    finally:
        await other.close()


async def test_https_to_a_plain_port_names_the_scheme(shop: Shop) -> None:
    shop.url = f"https://127.0.0.1:{shop.port}"
    shop.worker()
    await until(lambda: "check the URL's scheme" in shop.log())


async def test_tokens_and_mutual_tls(shop: Shop) -> None:
    authority, secret, token_file = trustme.CA(), "0123456789abcdef" * 4, shop.directory / "token"
    ca, pem = str(shop.directory / "ca.pem"), str(shop.directory / "identity.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    (shop.directory / "secret").write_text(secret)

    def token(seconds: int = 3600, **claims: object) -> str:
        defaults = {"sub": "worker-7", "role": "read-write", "queues": [QUEUE], "exp": int(time.time()) + seconds}
        return jwt.encode(defaults | claims, secret)

    kill(shop.daemon)
    tls = [f"--tls-cert-file={pem}", f"--tls-key-file={pem}", f"--tls-client-ca-file={ca}"]
    shop.start_daemon(f"--auth-secret-file={shop.directory / 'secret'}", *tls)
    await shop.client.close()
    shop.url = f"https://127.0.0.1:{shop.port}"
    shop.client = Client(shop.url, token=token(role="admin"), ca_file=ca, cert_file=pem)
    await shop.push("ab")

    env = {"COMB_CA_CERT": ca, "COMB_CLIENT_CERT": pem, "COMB_CLIENT_KEY": pem}
    await shop.fails_with("cannot verify the certificate", shop.worker())
    anonymous = shop.worker({"COMB_CA_CERT": ca})
    await until(lambda: "and the client certificate" in shop.log())
    kill(anonymous)
    await shop.fails_with("set COMB_TOKEN", shop.worker(env))
    await shop.fails_with("403", shop.worker(env | {"COMB_TOKEN": token(queues=["other"])}))
    await shop.fails_with("--reconcile", shop.worker(env | {"COMB_TOKEN": token(role="admin")}))
    assert not shop.provider.calls

    shop.provider.script["a"] = [Behaviour(500)]
    token_file.write_text(token(-3600))
    shop.worker(env | {"COMB_TOKEN_FILE": str(token_file)})
    await until(lambda: "expired" in shop.log())
    token_file.write_text(token(reconcile=True) + "\r\n")
    await shop.drained()
    assert shop.provider.calls == list("ab")
    for order, event in (("a", "reconciled_happened"), ("b", "confirmed")):
        history = (await shop.reaches(order))["history"]
        assert [row.get("subject") for row in history if row["event"] == event] == ["worker-7"]
    assert "eyJ" not in shop.log()
