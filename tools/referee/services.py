"""Starts what is compared: Comb, and a first-generation broker on a PostgreSQL cluster of its own.

Everything runs below one temporary directory and on free ports, and is gone when the `with` block ends; the
processes also end when the referee is killed. Only the built first-generation broker is kept, in `target/referee`.
"""

import contextlib
import ctypes
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
KEPT = TARGET / "referee"
FIRST_GENERATION = ("queen-engine", "1.3.0")

# Longest time from start to the first good answer. The first-generation broker creates its schema in it.
READY_SECONDS = 120


class Unready(Exception):
    """Something that the referee needs is missing or does not start. The text says what to do."""


# A partition id of the first generation's form that it never made.
NO_UUID = "01890a5d-ac96-774b-bcce-111111111111"


@dataclass(frozen=True)
class Broker:
    """A running server. `no_partition` has the form of its partition ids and is none."""

    name: str
    address: str
    no_partition: str


@contextlib.contextmanager
def both(keep_logs=False, combd=None, queen=None):
    """Comb and the first-generation broker, running and empty."""
    combd, queen = combd or build_comb(), queen or build_first_generation()
    scratch = Path(tempfile.mkdtemp(prefix="comb-referee-"))
    # The cluster's own user has to get through to its directory.
    scratch.chmod(0o711)
    with contextlib.ExitStack() as running:
        running.callback(discard, scratch, keep_logs)
        sockets = running.enter_context(cluster(scratch))
        first = running.enter_context(first_generation(queen, scratch, sockets))
        comb = running.enter_context(comb_daemon(combd, scratch))
        yield comb, first


def discard(scratch, keep_logs):
    """Removes the directory of a run, its logs if nobody wants them."""
    if keep_logs:
        for entry in scratch.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry, ignore_errors=True)
        print(f"logs of the servers: {scratch}", file=sys.stderr)
    else:
        shutil.rmtree(scratch, ignore_errors=True)


def build_comb():
    """The daemon of this repository, built as it stands."""
    subprocess.run(["cargo", "build", "--quiet", "--bin", "combd"], cwd=ROOT, check=True)
    return TARGET / "debug" / "combd"


def build_first_generation():
    """The published broker. Built once, gently, because that takes minutes."""
    crate, version = FIRST_GENERATION
    home = KEPT / f"{crate}-{version}"
    binary = home / "bin" / "queen"
    if not binary.exists():
        print(f"building {crate} {version} into {home}, once", file=sys.stderr)
        light = {"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_TARGET_DIR": str(KEPT / "build")}
        install = ["cargo", "install", crate, "--version", version, "--locked", "--debug", "--root", str(home)]
        subprocess.run(["nice", "-n", "10", *install], env={**os.environ, **light}, check=True)
        shutil.rmtree(KEPT / "build", ignore_errors=True)
    return binary


@contextlib.contextmanager
def cluster(scratch):
    """A throw-away PostgreSQL cluster on a socket. Yields the directory of the socket."""
    programs = postgres_programs()
    home = scratch / "postgres"
    home.mkdir()
    as_user = {}
    if os.geteuid() == 0:
        # PostgreSQL does not run as root. Its packages bring a user for it.
        try:
            owner = pwd.getpwnam("postgres")
        except KeyError:
            raise Unready("PostgreSQL does not run as root, and there is no user postgres: start this as another user")
        os.chown(home, owner.pw_uid, owner.pw_gid)
        as_user = {"user": owner.pw_uid, "group": owner.pw_gid, "extra_groups": []}
    made = subprocess.run(
        [programs / "initdb", "--pgdata", home / "data", "--username", "queen", "--auth", "trust"]
        + ["--encoding", "UTF8", "--locale", "C", "--no-sync"],
        cwd=home, capture_output=True, text=True, **as_user,
    )
    if made.returncode != 0:
        raise Unready(f"initdb failed:\n{made.stderr}")
    command = [programs / "postgres", "-D", home / "data", "-k", home, "-c", "listen_addresses="]
    # Nothing here has to survive the machine.
    command += ["-c", "fsync=off", "-c", "full_page_writes=off", "-c", "synchronous_commit=off", "-c", "timezone=UTC"]
    with process("postgres", command, scratch, end=signal.SIGINT, cwd=home, **as_user) as server:
        wait_until(server, lambda: subprocess.run([programs / "pg_isready", "-q", "-h", home]).returncode == 0)
        yield home


def postgres_programs():
    """Where the server's programs are; Debian keeps them out of the search path."""
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[-3]))
    found = installed[-1] if installed else shutil.which("postgres")
    if not found:
        raise Unready("PostgreSQL is not installed: apt-get install postgresql")
    return Path(found).resolve().parent


@contextlib.contextmanager
def first_generation(binary, scratch, sockets):
    """The first-generation broker on that cluster."""
    port = free_port()
    settings = {
        "PORT": str(port),
        "QUEEN_BIND_ADDR": "127.0.0.1",
        "PG_HOST": str(sockets),
        "PG_USER": "queen",
        "PG_DATABASE": "postgres",
        "FILE_BUFFER_DIR": str(scratch / "spool"),
        # Its list of ready partitions in memory may lag behind what was answered; without it every pop asks the tables.
        "QUEEN_HOTLIST": "0",
        # Its shortcut for batches that are completed whole keeps the spent retry budget, which shows long after.
        "QUEEN_ACK_REGISTRY": "0",
        # It takes ids that were pushed again after their queue was deleted for new ones, once.
        "QUEEN_DEDUP_CACHE": "0",
        # Comb has no rate limits.
        **{f"QUEEN_KV_{name}": "1000000" for name in ("READ_RATE", "READ_BURST", "WRITE_RATE", "WRITE_BURST", "CELL_RATE")},
        "QUEEN_SWEEPER_MAX_SLEEP_MS": "100",
        "QUEEN_SWEEPER_IDLE_MAX_SLEEP_MS": "100",
    }
    with process("queen", [binary], scratch, env={"PATH": os.environ["PATH"], **settings}) as server:
        yield Broker("the first generation", answering(server, port), NO_UUID)


@contextlib.contextmanager
def comb_daemon(binary, scratch):
    """Comb on an empty directory."""
    port = free_port()
    command = [binary, "--data", scratch / "comb", "--port", str(port), "--log-segment-bytes=33554432"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("COMB_") and name != "PORT"}
    with process("combd", command, scratch, env=env) as server:
        yield Broker("Comb", answering(server, port), "9999999999")


@contextlib.contextmanager
def process(name, command, scratch, end=signal.SIGTERM, **how):
    """A child process with its output in a file, stopped at the end."""
    with open(scratch / f"{name}.log", "wb") as log:
        child = subprocess.Popen(
            [str(word) for word in command],
            stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=lambda: end_with_parent(end), **how,
        )
    child.name, child.log = name, scratch / f"{name}.log"
    try:
        yield child
    finally:
        child.send_signal(end)
        try:
            child.wait(20)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def end_with_parent(end):
    """Between fork and exec: the kernel ends the child when the referee dies without a chance to clean up."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, end)


def answering(server, port):
    """Waits for a good answer of /health. Returns the base address."""
    address = f"http://127.0.0.1:{port}"

    def healthy():
        with contextlib.suppress(OSError):
            return urllib.request.urlopen(f"{address}/health", timeout=2).status == 200

    wait_until(server, healthy)
    return address


def wait_until(server, ready):
    """Waits for a condition as long as the process lives and there is time."""
    deadline = time.monotonic() + READY_SECONDS
    while not ready():
        if server.poll() is not None or time.monotonic() > deadline:
            tail = server.log.read_text(errors="replace").splitlines()[-30:]
            raise Unready("\n".join([f"{server.name} does not start. The end of its log:", *tail]))
        time.sleep(0.05)


def free_port():
    """A port of the loopback interface that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
