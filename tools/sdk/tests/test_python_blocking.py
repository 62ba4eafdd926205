"""The blocking client, the command and the testing helpers, as a program without an event loop uses them."""

import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import pytest
from comb_worker import (
    BlockingClaim,
    BlockingClient,
    Call,
    Claim,
    Client,
    ConfigurationError,
    Message,
    NoEffect,
    Rejected,
    Unavailable,
    Worker,
)
from comb_worker.testing import Daemon, crash_after_call, lose_request, lose_response


@pytest.fixture
def daemon() -> Iterator[Daemon]:
    with Daemon("--limits-body-bytes=1MiB") as daemon, daemon.as_default():
        yield daemon


def python(directory: Path, *arguments: str, status: int = 0, **env: str) -> str:
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True, timeout=120)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.parametrize(("blocking", "asynchronous"), [(BlockingClient, Client), (BlockingClaim, Claim)])
def test_blocking_types_have_the_same_methods(blocking: type, asynchronous: type) -> None:
    def methods(of: type) -> dict[str, Any]:
        functions = inspect.getmembers(of, inspect.isfunction)
        return {name: inspect.signature(each).parameters for name, each in functions if not name.startswith("_")}

    assert methods(blocking) == methods(asynchronous)


FORKS = """
import os, sys, threading, comb_worker
client = comb_worker.BlockingClient(sys.argv[1:], retry_for=0)
def push(name, count):
    for n in range(count):
        result = client.push("q", n, partition=name, transaction_id=f"{name}-{n}")
        assert (result.transaction_id, result.offset, result.duplicate) == (f"{name}-{n}", n, False)
push("first", 1)
threads = [threading.Thread(target=push, args=[f"thread {n}", 50]) for n in range(4)]
for thread in threads:
    thread.start()
for n in range(4):
    push(f"parent {n}", 1)
    if not os.fork():
        push(f"child {n}", 25)
        sys.exit()
assert [os.wait()[1] for _ in range(4)] == [0] * 4
for thread in threads:
    thread.join()
print(client.request("GET", "/api/v1/resources/queues/q/depth")["pending"])
"""


@pytest.mark.parametrize("hosts", [["127.0.0.1"], ["127.0.0.1", "localhost"]])
def test_threads_and_forked_processes_share_a_client(daemon: Daemon, tmp_path: Path, hosts: list[str]) -> None:
    urls = [daemon.url.replace("127.0.0.1", host) for host in hosts]
    assert python(tmp_path, "-W", "ignore::DeprecationWarning", "-c", FORKS, *urls) == "305\n"


def test_the_client_reconnects_resends_and_names_errors(daemon: Daemon) -> None:
    client = BlockingClient(retry_for=0)
    client.push("q", 1, headers={"tenant": "é\n"})
    daemon.restart()
    (message,) = client.pop("q")
    assert (message.queue, message.headers, client.ack(message).success) == ("q", {"tenant": "é\n"}, True)
    assert client.pop("q", wait=0.05) == []
    with pytest.raises(Rejected, match="413"):
        client.push("q", "x" * 20_000_000)
    with pytest.raises(ConfigurationError, match="URL-encode"):
        client.request("GET", "/a b")
    with pytest.raises(ConfigurationError, match="header 'n'"):
        client.push("q", 1, headers={"n": 1})
    daemon.kill()
    with pytest.raises(Unavailable, match=daemon.url):
        client.push("q", 2)
    with ThreadPoolExecutor() as pool:
        pushing = pool.submit(daemon.client.push, "q", 2)
        daemon.restart()
        assert pushing.result().offset == 1


TRACED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
import comb_worker
trace.set_tracer_provider(TracerProvider())
for headers in ({}, {"traceparent": "kept"}, {str(n): "" for n in range(64)}):
    comb_worker.BlockingClient().push("q", 1, headers=headers)
"""


def test_tracing_replaces_no_context_and_fails_no_push(daemon: Daemon, tmp_path: Path) -> None:
    python(tmp_path, "-c", TRACED)
    added, kept, full = (message.headers for message in daemon.client.pop("q", batch=3))
    assert (list(added), kept, len(full)) == (["traceparent"], {"traceparent": "kept"}, 64)


FORKING = """
import multiprocessing, time, comb_worker
worker = comb_worker.Worker()
@worker.consume("q")
%s handle(message):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[30])
    child.start()
    child.terminate()
    child.join()
    print("child", child.exitcode)
    worker.stop()
worker.run_blocking()
"""


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_a_process_that_a_handler_forks_can_be_terminated(daemon: Daemon, tmp_path: Path, keyword: str) -> None:
    daemon.client.push("q", 1)
    assert "child -15" in python(tmp_path, "-c", FORKING % keyword)


CHILDREN = """
import concurrent.futures, hashlib, multiprocessing, os, signal, time, comb_worker
os.setsid()
worker, context = comb_worker.Worker(), multiprocessing.get_context("fork")
started, signalled = context.Semaphore(0), context.Semaphore(0)
def run(function, *arguments):
    started.release()
    return function(*arguments)
def charge():
    return run(signalled.acquire)
@worker.consume("q")
def handle(message):
    with concurrent.futures.ProcessPoolExecutor(1, context) as pool:
        charged = pool.submit(charge)
        started.acquire()
        os.system("kill -TERM 0")
        signalled.release()
        print("charged", charged.result())
    for call in [(time.sleep, 200), (hashlib.pbkdf2_hmac, "sha512", b"", b"", 10**9)]:
        child = context.Process(target=run, args=call)
        child.start()
        started.acquire()
        child.terminate()
        child.join()
        print("ended", child.exitcode in (-signal.SIGTERM, -signal.SIGKILL))
worker.run_blocking()
"""


def test_a_child_survives_a_signal_to_the_whole_service_but_not_terminate(daemon: Daemon, tmp_path: Path) -> None:
    daemon.client.push("q", 1)
    assert "charged True\nended True\nended True" in python(tmp_path, "-c", CHILDREN)


POOL = """
import concurrent.futures, multiprocessing, os, signal, sys, comb_worker
def charge():
    os.killpg(0, signal.SIGINT)
    return sum(range(10**6)) > 0
if __name__ == "__main__":
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    worker = comb_worker.Worker()
    @worker.consume("q")
    def handle(message):
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[1])) as pool:
            print("charged", pool.submit(charge).result())
    worker.run_blocking()
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_process_pool_survives_ctrl_c(daemon: Daemon, tmp_path: Path, method: str) -> None:
    daemon.client.push("q", 1)
    (tmp_path / "pool.py").write_text(POOL)
    assert "charged True" in python(tmp_path, "pool.py", method)


DJANGO_READER = """
import django, sqlite3
from django.conf import settings
from django.db import connection, transaction
from comb_worker import outbox
default = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "OPTIONS": {"timeout": 0}}
settings.configure(DATABASES={"default": default})
django.setup()
outbox.create_table(connection)
other = sqlite3.connect("db")
other.execute("BEGIN IMMEDIATE")
with transaction.atomic():
    print(connection.cursor().execute("SELECT count(*) FROM comb_outbox").fetchone())
    print(connection.connection.in_transaction)
"""


def test_a_django_transaction_can_read_without_the_write_lock(tmp_path: Path) -> None:
    assert python(tmp_path, "-c", DJANGO_READER) == "(0,)\nTrue\n"


DJANGO_TASKS = """
import os, signal, comb_worker
from django.contrib.contenttypes.models import ContentType
from django.db import connection
worker, other = comb_worker.Worker(), comb_worker.Worker()
other.consume("other")(print)
@worker.consume("q", concurrency=1)
def handle(message):
    print("row", connection.cursor().execute("SELECT %s", [message.data]).fetchone(), flush=True)
    connection.connection.close()  # as a restart of the database would
    if message.data == 2:
        os.kill(os.getpid(), signal.SIGTERM)
def create():
    return other
"""


def test_the_command_runs_several_workers_of_a_django_project(daemon: Daemon, tmp_path: Path) -> None:
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
    (tmp_path / "settings.py").write_text(f"DATABASES = {databases}\nINSTALLED_APPS = ['django.contrib.contenttypes']")
    (tmp_path / "tasks.py").write_text(DJANGO_TASKS)
    for data in (1, 2):
        daemon.client.push("q", data)
    output = python(tmp_path, "-m", "comb_worker", "run", "tasks", "tasks:create", DJANGO_SETTINGS_MODULE="settings")
    assert "row (1,)\nrow (2,)" in output and "Traceback" not in output
    assert daemon.client.request("GET", "/api/v1/resources/queues/q/depth")["pending"] == 0


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("absent.tasks:worker", "no module"),
        ("shop/tasks.py", "shop.tasks:worker"),
        ("json", "has no 'worker'"),
        ("json:loads", "is not a worker"),
        ("comb_worker:Worker", "is not a worker"),
    ],
)
def test_the_command_explains_a_wrong_target(target: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from comb_worker.__main__ import main

    monkeypatch.setattr(sys, "path", sys.path.copy())
    with pytest.raises(SystemExit, match=text):
        main(["run", target])


PROVIDER = """
charges = []
def charge(order, idempotency_key, timeout):
    charges.append(idempotency_key)
    return f"ch_{len(charges)}"
def find(key, timeout):
    return [f"ch_{n}" for n, each in enumerate(charges, 1) if each == key]
"""


def test_the_guide_passes_its_own_test(daemon: Daemon, tmp_path: Path) -> None:
    guide = (Path(__file__).parents[3] / "docs" / "libraries" / "PYTHON.md").read_text()
    for name, source in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(source)
    (tmp_path / "provider.py").write_text(PROVIDER)
    (tmp_path / "database.py").write_text("def mark_paid(order, charge): pass")
    plugin = "comb_worker.pytest_plugin"
    flags = [] if entry_points(group="pytest11", name=plugin) else ["-p", plugin]
    assert "3 passed" in python(tmp_path, "-m", "pytest", "-W", "error", "-p", "no:asyncio", *flags)
    # The guide's clients were created while COMB_URL named this daemon.
    assert daemon.client.request("GET", "/api/v1/resources/queues")["queues"] == []


def billing(calls: list[Any], **options: Any) -> tuple[Worker, Any]:
    worker = Worker(BlockingClient())

    @worker.effect("orders", group="billing", timeout=10, grace=120, **options)
    def charge(order: object, key: str) -> str:
        if order == "declined":
            raise NoEffect("declined")
        if order == "later" and Call.current().attempt == 1:
            raise NoEffect(retry_after=0.3)
        calls.append(order)
        return f"ch_{len(calls)}"

    return worker, charge


def test_a_fault_reveals_a_lookup_that_fails_or_finds_nothing(daemon: Daemon) -> None:
    calls, results = [], {}
    worker, charge = billing(calls)
    charge.lookup(lambda key: results["all"])
    daemon.client.push("orders", 1)
    with pytest.raises(TimeoutError, match="not idle"):
        daemon.run_until_idle(worker, lose_response(), timeout=2)
    results["all"] = None
    daemon.run_until_idle(worker)
    assert calls == [1, 1]
    assert charge(2, "key") == "ch_3"


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("route", ["park", "dlq"])
def test_work_for_an_operator_does_not_keep_a_worker_busy(daemon: Daemon, ordered: bool, route: str) -> None:
    contract = {"terminal": {"route": route}} if route == "park" else {}
    worker, _ = billing(calls := [], ordered=ordered, contract=contract)
    daemon.client.push("orders", "declined")
    daemon.run_until_idle(worker)
    for order in (1, 2):
        daemon.client.push("orders", order)
    daemon.run_until_idle(worker, lose_request("orders"))
    assert (calls, len(daemon.dead_letters("orders"))) == ([] if ordered else [2], route == "dlq")
    assert {"terminal_failure", "effect_indeterminate"} <= {each["state"] for each in daemon.operations("orders")}
    # Only the count of pending messages keeps the worker waiting for this one.
    daemon.client.request("POST", "/api/v1/configure", {"queue": "orders", "options": {"delayedProcessing": 1}})
    daemon.client.push("orders", "later", partition="other")
    daemon.run_until_idle(worker)
    assert calls[-1:] == ["later"]


def test_a_run_follows_a_chain_of_queues(daemon: Daemon) -> None:
    worker, received = Worker(), []
    worker.consume("last")(lambda message: received.append(message.data))

    @worker.consume("first", group="forwarder")
    async def forward(message: Message) -> None:
        await worker.client.push("last", message.data)

    daemon.run_until_idle(worker)
    daemon.client.push("first", 1)
    daemon.run_until_idle(worker, crash_after_call("last", times=2))
    assert received == [1, 1, 1]


def test_a_daemon_that_cannot_start_says_why(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="set COMBD"):
        Daemon(program=tmp_path / "absent")
    with pytest.raises(Unavailable, match="no-such-flag"):
        Daemon("--no-such-flag")
