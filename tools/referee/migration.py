#!/usr/bin/env python3
"""Tests `combctl migrate` against the real first-generation broker on a temporary PostgreSQL cluster.

The migration is killed repeatedly while clients use the source. After the last run, every consumer group must
receive the same messages from both brokers.
"""

# mypy: allow-untyped-calls

import argparse
import contextlib
import json
import os
import random
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import services

SOURCE_KEY = "ab" * 32
ODD_NAME = "o'dd/\\ :name \"ü\" %41"
ODD_PAYLOADS = ['{"z":1.0,"a":123456789012345678901234567890}', "1e999", "null", '"\\u0000é"', f'"{"x" * 2**20}"']
OPTIONS: dict[str, dict[str, Any]] = {
    "orders": {"leaseTime": 600, "retryLimit": 7, "namespace": "shop", "task": "bill"},
    "repeats": {"dedupWindowSeconds": 0},
    "secret": {"encryptionEnabled": True},
    "empty": {
        "priority": 2, "retryDelay": 3, "ttl": 4, "maxSize": 5, "minPopWaitTime": 6, "delayedProcessing": 7,
        "windowBuffer": 8, "retentionEnabled": True, "retentionSeconds": 900, "completedRetentionSeconds": 100,
        "maxWaitTimeSeconds": 1100, "deadLetterQueue": False, "dlqAfterMaxRetries": False,
    },
}
QUEUES = ["orders", "repeats", "secret", "expired", "wide", ODD_NAME]


@dataclass
class Api:
    url: str

    def call(self, path: str, body: Any = None) -> Any:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", data, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=120) as response:
            # Decimals stay text, so that a reformatted one is a difference.
            return json.loads(response.read() or "{}", parse_float=str)

    def push(self, queue: str, partitions: list[str], payload: str = "{}", transaction_id: str | None = None) -> None:
        items = [{"queue": queue, "partition": p, "transactionId": transaction_id, "payload": "@"} for p in partitions]
        results = self.call("push", json.dumps({"items": items}).replace('"@"', payload).encode())
        assert all(result["status"] == "queued" for result in results), results

    def pop(self, queue: str, group: str, **query: Any) -> list[Any]:
        query = {"consumerGroup": group, "subscriptionMode": "all", "wait": "false", **query}
        return list(self.call(f"pop/queue/{quote(queue, safe='')}?{urlencode(query)}").get("messages", []))

    def ack(self, group: str, messages: list[Any], status: str = "completed") -> None:
        keys = ("transactionId", "partitionId", "leaseId")
        acks = [{"status": status, **{key: message[key] for key in keys}} for message in messages]
        results = self.call("ack/batch", {"consumerGroup": group, "acknowledgments": acks}) if acks else []
        assert all(result["success"] for result in results), results

    def drain(self, queue: str, group: str) -> dict[str, list[str]]:
        received = defaultdict(list)
        mode = {"conflation": "true"} if group == "latest" else {"autoAck": "true"}
        while messages := self.pop(queue, group, batch=1000, partitions=64, **mode):
            for message in messages:
                received[message["partition"]].append(json.dumps([message[k] for k in ("id", "transactionId", "data")]))
        return received


@contextlib.contextmanager
def brokers(binaries: Path, queen: Path, scratch: Path) -> Iterator[tuple[Api, Api, str]]:
    """Yields the source, Comb, and a connection string whose user can only read."""
    with contextlib.ExitStack() as running:
        sockets = running.enter_context(services.cluster(scratch))

        def start(name: str, command: list[Any], **settings: str) -> Api:
            port = services.free_port()
            environment = {"PATH": os.environ["PATH"], "PORT": str(port), **settings}
            server = running.enter_context(services.process(name, command, scratch, env=environment))
            return Api(services.answering(server, port))

        source = start(
            "queen", [queen], QUEEN_BIND_ADDR="127.0.0.1", PG_HOST=str(sockets), PG_USER="queen",
            PG_DATABASE="postgres", FILE_BUFFER_DIR=str(scratch / "spool"), QUEEN_ENCRYPTION_KEY=SOURCE_KEY,
            RETENTION_INTERVAL="500", QUEEN_HOTLIST="0",
        )
        comb = start("combd", [binaries / "combd", "--data", scratch / "comb"], COMB_ENCRYPTION_KEY="cd" * 32)
        database = f"host={sockets} dbname=postgres"
        role = "CREATE ROLE reader LOGIN IN ROLE pg_read_all_data"
        subprocess.run(["psql", "-Xq", f"{database} user=queen", "-c", role], check=True)
        yield source, comb, f"{database} user=reader"


def populate(source: Api, messages: int) -> None:
    for queue, options in {**OPTIONS, "expired": {"retentionEnabled": True, "retentionSeconds": 1}}.items():
        source.call("configure", {"queue": queue, "options": options})
    source.push("expired", ["p"] * 10)
    deadline = time.monotonic() + 120
    while source.call("resources/queues/expired")["totals"]["total"]:
        assert time.monotonic() < deadline, "the source did not expire the messages"
        time.sleep(0.2)
    source.call("configure", {"queue": "expired", "options": {}})
    for batch in range(messages // 500):
        source.push("orders", ["a", "b", "c", "d"] * 125, json.dumps({"batch": batch}))
    source.push("wide", [f"customer-{n}" for n in range(600)])
    for n in range(30):
        source.push("repeats", ["p"], str(n), f"id-{n % 7}")
    for payload in ODD_PAYLOADS:
        source.push(ODD_NAME, [ODD_NAME, ".."], payload)
    source.push("secret", ["p"] * 10, '"card"')
    source.push("expired", ["p"] * 10)
    source.ack("billing", source.pop("secret", "billing", batch=1), "dlq")
    source.ack("latest", source.pop("orders", "latest", batch=1, conflation="true"))
    for queue in QUEUES:
        source.ack("billing", source.pop(queue, "billing", batch=3))
        source.pop(queue, "__QUEUE_MODE__", batch=2, autoAck="true")
        source.pop(queue, "late", subscriptionMode="new")
        source.push(queue, ["created later"])
    source.call("kv", {"operations": [{"op": "put", "ns": "app", "key": "k", "value": 1, "forever": True}]})
    timer = {"op": "schedule", "queue": "orders", "timerKey": "t", "delayMs": 10**8, "txn": "t", "payload": "MQ=="}
    source.call("timers", {"operations": [timer]})
    source.call("ephemeral/configure", {"queue": "presence", "options": {}})


def traffic(source: Api, stop: threading.Event) -> int:
    """Produces and consumes until stopped. No ack may fail, and no message may arrive twice."""
    seen: list[str] = []
    while not stop.wait(0.1):
        source.push("orders", ["a", "b", f"live-{len(seen) % 9}"])
        messages = source.pop("orders", "billing", batch=7)
        source.ack("billing", messages)
        seen += [message["id"] for message in messages]
    assert seen and len(seen) == len(set(seen))
    return len(seen)


def interrupt(command: list[str], comb: Api, kills: int, rng: random.Random) -> int:
    """Kills each run shortly after it has stored something. Returns the number that had not finished by then."""
    killed = 0
    for _ in range(kills):
        before = comb.call("resources/overview")["messages"]["total"]
        with subprocess.Popen([*command, "--batch=50"], stdout=subprocess.DEVNULL) as run:
            while run.poll() is None and comb.call("resources/overview")["messages"]["total"] == before:
                time.sleep(0.02)
            time.sleep(rng.expovariate(5))
            run.kill()
        assert run.returncode in (1, -9), run.returncode
        killed += run.returncode == -9
    return killed


def migrate(command: list[str]) -> Any:
    result = subprocess.run([*command, "--json"], stdout=subprocess.PIPE)
    assert result.returncode == 1, result
    return json.loads(result.stdout)


def compare(source: Api, comb: Api) -> int:
    for queue, options in OPTIONS.items():
        assert options.items() <= comb.call(f"resources/queues/{queue}")["options"].items(), queue
    groups = [(queue, group) for queue in QUEUES for group in ("billing", "late", "__QUEUE_MODE__", "everything")]
    deliveries = 0
    for queue, group in [*groups, ("orders", "latest")]:
        expected = source.drain(queue, group)
        assert expected and comb.drain(queue, group) == expected, (queue, group)
        deliveries += sum(map(len, expected.values()))
    return deliveries


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory with combd and combctl")
    parser.add_argument("--queen", type=Path, help="the queen-engine 1.3.0 binary; built if omitted")
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with contextlib.ExitStack() as running:
        scratch = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="comb-migration-")))
        scratch.chmod(0o711)
        queen = args.queen or services.build_first_generation()
        source, comb, database = running.enter_context(brokers(args.bin, queen, scratch))
        (scratch / "key").write_text(SOURCE_KEY)
        command = [str(args.bin / "combctl"), "migrate", f"--from={database}", f"--url={comb.url}"]
        command += [f"--state={scratch}/state", f"--source-key-file={scratch}/key"]
        populate(source, args.messages)
        migrate([*command, "--dry-run"])
        assert not comb.call("resources/queues")["queues"]

        stop = threading.Event()
        clients = running.enter_context(ThreadPoolExecutor()).submit(traffic, source, stop)
        running.callback(stop.set)
        killed = interrupt(command, comb, args.kills, random.Random(args.seed))
        assert subprocess.run(command).returncode == 1
        stop.set()
        consumed = clients.result()

        migrate(command)
        report = migrate([*command, f"--dead-letters={scratch}/letters"])
        assert (report["copied"], report["positionsMoved"]) == (0, 0), report
        omitted = {row["kind"]: row["count"] for row in report["notCarriedOver"]}
        assert omitted == {"deadLetters": 1, "timers": 1, "keys": 1, "ephemeralQueues": 1}, omitted
        assert json.loads((scratch / "letters").read_text())["payload"] == "card"
        print(f"{killed} runs killed while {consumed} messages were consumed; {compare(source, comb)} deliveries match")


if __name__ == "__main__":
    main()
