"""Write two data directory fixtures with a released combd: one stopped cleanly, one killed.

Each has sealed segments, a checkpoint, leases, dead letters, open operations, keys, timers, locks and streams.
Files are compressed with the zstd command. expected.json records the responses of the release;
tests/process/crash/upgrade.rs checks them. With --member, it writes one fixture instead: the killed only member of a
cluster, with its Raft log.
"""

import argparse
import json
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from daemon import Daemon, free_port, running

SMALL_FILES = [
    "--log-segment-bytes=1048576",
    "--log-cursor-file-bytes=262144",
    "--log-checkpoint-message-bytes=2097152",
    "--log-group-bytes=131072",
    "--log-spare-segments=0",
]
WEEK = 7 * 86_400
TEN_YEARS = 3650 * 86_400
CENTURY = 10 * TEN_YEARS
BACKLOG_MESSAGES = 120
PADDING_BYTES = 20_000


def push(daemon: Daemon, queue: str, partition: str, key: str, payload: object) -> Any:
    """Push one message and return its result."""
    item = {"queue": queue, "partition": partition, "transactionId": key, "payload": payload}
    return daemon.call("POST", "/api/v1/push", {"items": [item]})[0]


def pop(daemon: Daemon, queue: str, partition: str, query: str = "") -> Any:
    """Lease the next message of a partition for a week."""
    options = f"consumerGroup=workers&subscriptionMode=all&batch=1&leaseSeconds={WEEK}{query}"
    return daemon.call("GET", f"/api/v1/pop/queue/{queue}/partition/{partition}?{options}")["messages"][0]


def ack_body(message: Any, status: str = "completed") -> dict[str, str]:
    """Return the request body that acknowledges a message."""
    keys = ("transactionId", "partitionId", "leaseId", "consumerGroup")
    return {key: message[key] for key in keys} | {"status": status}


def write_jobs(daemon: Daemon, partition: str) -> dict[str, str]:
    """Leave one completed, one dead, one leased and one waiting message; return the outstanding ack."""
    for name in ("completed", "dead", "leased", "waiting"):
        push(daemon, "jobs", partition, name, {"job": name})
    daemon.call("POST", "/api/v1/ack", ack_body(pop(daemon, "jobs", partition)))
    daemon.call("POST", "/api/v1/ack", ack_body(pop(daemon, "jobs", partition), "dlq") | {"error": "invalid"})
    return ack_body(pop(daemon, "jobs", partition))


def write_operation(daemon: Daemon, key: str, steps: list[str]) -> dict[str, Any]:
    """Reserve an operation and take the steps; return what is needed to continue it."""
    push(daemon, "payments", key, key, {"total": 19.99, "v": 2})
    message = pop(daemon, "payments", key, "&reserve=true")
    path = f"/api/v1/operations/{message['operation']['id']}"
    owner = {name: message["operation"][name] for name in ("ownerToken", "fence")}
    for step in steps:
        fields = {"resultId": key} if step == "confirm" else {"attemptId": "1"}
        daemon.call("POST", f"{path}/{step}", owner | fields)
        if step == "attempt":
            daemon.call("POST", f"{path}/heartbeat", owner | {"progress": "50%"})
    return {"path": path, "owner": owner, "ack": ack_body(message), "record": daemon.call("GET", path)}


def write_attributes(daemon: Daemon, queue: str) -> dict[str, Any] | None:
    """Leave a backoff, an isolated message, a replay for one group and a subscriber; None for format version 1."""
    options = {"retryBackoff": {"initialMs": 60_000, "maxMs": 90_000}, "retryScope": "message", "maxDeliveries": 2}
    newer = {"partitionIdleSeconds": TEN_YEARS}  # format version 4
    configured = daemon.call("POST", "/api/v1/configure", {"queue": queue, "options": options | newer})
    options |= {name: value for name, value in newer.items() if name in configured["options"]}
    if "maxDeliveries" not in configured["options"]:
        return None
    for partition, status in (("failed", "failed"), ("replayed", "dlq")):
        push(daemon, queue, partition, partition, 1)
        daemon.call("POST", "/api/v1/ack", ack_body(pop(daemon, queue, partition), status))
    daemon.call("POST", f"/api/v1/dlq/replay?queue={queue}&consumerGroup=workers", {"scope": "group"})
    for key in ("first", "second"):
        push(daemon, queue, "poison", key, 1)
    for seconds in (1, WEEK):
        query = f"consumerGroup=workers&wait=true&leaseSeconds={seconds}"
        daemon.call("GET", f"/api/v1/pop/queue/{queue}/partition/poison?{query}")
    daemon.call("GET", f"/api/v1/pop?namespace=future-{queue}&consumerGroup=audit")
    # A delay makes the daemon record its downtime.
    daemon.call("POST", "/api/v1/configure", {"queue": f"delayed-{queue}", "options": {"delayedProcessing": 5}})
    return {"queue": queue, "options": options}


def write_rows(daemon: Daemon, name: str) -> list[dict[str, Any]]:
    """Leave keys, a timer, a lock and stream state; return requests that read them, with their responses."""
    keys = [
        {"op": "put", "ns": name, "key": "order/é", "value": {"paid": True}, "ttlSeconds": CENTURY},
        {"op": "incr", "ns": name, "key": "revenue", "delta": 19.99, "forever": True},
        {"op": "put", "ns": name, "key": "deleted", "value": None, "forever": True},
    ]
    timer = {"op": "schedule", "queue": name, "timerKey": "t", "delayMs": CENTURY * 1000, "txn": "t", "payload": "NDI="}
    daemon.call("POST", "/api/v1/transaction", {"operations": [], "kv": keys, "timers": [timer]})
    daemon.call("DELETE", f"/api/v1/kv/{name}/deleted")
    daemon.call("POST", "/api/v1/locks", [{"op": "acquire", "name": name, "owner": "worker", "ttlSeconds": CENTURY}])
    push(daemon, name, "source", "event", 1)
    query = daemon.call("POST", "/streams/v1/queries", {"name": name, "source_queue": name, "config_hash": "1"})
    place = {"query_id": query["query_id"], "partition_id": pop(daemon, name, "source")["partitionId"]}
    state = [{"type": "upsert", "key": "window", "value": {"acc": 3}}]
    daemon.call("POST", "/streams/v1/cycle", place | {"consumer_group": f"streams.{name}", "state_ops": state})
    reads: list[tuple[str, object]] = [
        ("/api/v1/resources/kv/list", {"namespace": name}),
        (f"/api/v1/timers/{name}/t", None),
        ("/api/v1/locks", [{"op": "get", "name": name}]),
        ("/streams/v1/state/get", place),
    ]
    return [
        {"path": path, "body": body, "response": daemon.call("POST" if body else "GET", path, body)}
        for path, body in reads
    ]


def write_work(daemon: Daemon, name: str) -> dict[str, Any]:
    """Leave jobs and operations in progress."""
    histories = [[], ["attempt"], ["attempt", "unknown"], ["attempt", "confirm"]]
    operations = [write_operation(daemon, f"{name}-{n}", steps) for n, steps in enumerate(histories)]
    attributes = write_attributes(daemon, f"policy-{name}")
    ack, rows = write_jobs(daemon, name), write_rows(daemon, f"rows-{name}")
    return {"partition": name, "ack": ack, "operations": operations, "attributes": attributes, "rows": rows}


def populate(daemon: Daemon, data: Path) -> dict[str, Any]:
    """Write the same kinds of state before and after a checkpoint."""
    options = {"leaseTime": 77, "retryLimit": 5, "dedupWindowSeconds": TEN_YEARS}
    daemon.call("POST", "/api/v1/configure", {"queue": "backlog", "options": options})
    contract = {"requiredEffect": "charged once", "retentionHorizonSeconds": TEN_YEARS, "schemaVersion": "/v"}
    daemon.call("PUT", "/api/v1/contracts/payments/workers", contract)
    work = [write_work(daemon, "checkpointed")]
    backlog = [
        push(daemon, "backlog", f"p{n % 3}", f"m{n}", {"n": n, "padding": "x" * PADDING_BYTES})["message_id"]
        for n in range(BACKLOG_MESSAGES)
    ]
    time.sleep(2)
    if not any(data.glob("checkpoints/*.ckpt")) or not any(data.glob("segments/*.idx")):
        raise SystemExit("the load produced no checkpoint or no sealed segment; increase BACKLOG_MESSAGES")
    work.append(write_work(daemon, "logged"))
    dead_letters = daemon.call("GET", "/api/v1/dlq?queue=jobs")["messages"]
    return {"options": options, "backlog": backlog, "work": work, "deadLetters": dead_letters}


def compress(data: Path, target: Path) -> None:
    """Store a compressed copy of each file of a data directory."""
    for file in data.rglob("*"):
        if file.is_file() and file.name != "LOCK":
            compressed = target / f"{file.relative_to(data)}.zst"
            compressed.parent.mkdir(parents=True, exist_ok=True)
            subprocess.run(["zstd", "--quiet", "-19", file, "-o", compressed], check=True)


def create_cluster(combctl: Path, data: Path) -> list[str]:
    """Make a directory the only member of a new cluster, and return the daemon's cluster flags."""
    certificates, config = data.with_name("certificates"), data.with_name("comb.toml")
    subprocess.run([combctl, "cluster", "certificates", certificates, "127.0.0.1"], env={}, check=True)
    files = "".join(f'{name}_file = "{certificates}/127.0.0.1/{name}.pem"\n' for name in ("ca", "cert", "key"))
    log = "".join(flag.removeprefix("--log-").replace("-", "_") + "\n" for flag in SMALL_FILES)
    cluster = f'address = "127.0.0.1:{free_port()}"\nretained_bytes = 1048576\n{files}'
    config.write_text(f'data = "{data}"\n[log]\n{log}[cluster]\n{cluster}')
    subprocess.run([combctl, "cluster", "init", "--config", config], env={}, check=True)
    return [f"--config={config}"]


def write_fixture(combd: Path, target: Path, stop: signal.Signals, *, is_member: bool = False) -> None:
    """Populate a directory, stop the daemon with a signal, and store the compressed files."""
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch) / "data"
        flags = create_cluster(combd.with_name("combctl"), data) if is_member else SMALL_FILES
        with running(combd, data, *flags) as daemon:
            expected = populate(daemon, data)
            daemon.process.send_signal(stop)
            daemon.process.wait()
        target.mkdir(parents=True)
        (target / "expected.json").write_text(json.dumps(expected) + "\n")
        compress(data, target / "files")


def main() -> None:
    """Write the fixtures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("combd", type=Path, help="the released binary")
    parser.add_argument("target", type=Path, help="a new directory in tests/fixtures")
    parser.add_argument("--member", action="store_true", help="write a cluster member; combctl must be beside combd")
    arguments = parser.parse_args()
    if arguments.member:
        write_fixture(arguments.combd, arguments.target, signal.SIGKILL, is_member=True)
        return
    write_fixture(arguments.combd, arguments.target / "stopped", signal.SIGTERM)
    write_fixture(arguments.combd, arguments.target / "killed", signal.SIGKILL)


if __name__ == "__main__":
    main()
