"""A real PostgreSQL server, which listens only on a socket in its temporary directory."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg


def programs() -> Path:
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    initdb = debian[-1] if debian else shutil.which("initdb")
    assert initdb, "PostgreSQL is not installed; run `apt-get install postgresql`, or put initdb on the PATH"
    return Path(initdb).resolve().parent


class Postgres:
    def __init__(self, directory: Path) -> None:
        self.directory, self._numbers = directory, itertools.count()
        self._options: dict[str, Any] = {"cwd": directory, "env": {"PGDATA": str(directory / "data")}}
        if os.getuid() == 0:  # PostgreSQL does not run as root
            shutil.chown(directory, "nobody")
            self._options["user"] = "nobody"
        flags = ["--username=test", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run([programs() / "initdb", *flags], check=True, stdout=subprocess.DEVNULL, **self._options)
        self._spawn()

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://test@/{database}?host={self.directory}&port=5432"

    def create_database(self) -> str:
        name = f"test{next(self._numbers)}"
        with psycopg.connect(self.url(), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return name

    def _spawn(self) -> None:
        # Without fsync, commits still survive the death of a process.
        flags = ["--listen_addresses=", "--fsync=off", "--shared_buffers=16MB", "--dynamic_shared_memory_type=mmap"]
        with (self.directory / "log").open("ab") as log:
            command = [programs() / "postgres", "-k", self.directory, *flags]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, **self._options)

    def start(self) -> None:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            if self._process.poll() is not None:  # it also exits while processes of its predecessor remain
                self._spawn()
            time.sleep(0.05)
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(self.url()):
                return
        raise AssertionError((self.directory / "log").read_text()[-2000:])

    def kill(self) -> None:
        """Sends SIGKILL to the server and its children, which are not in its process group."""
        self._process.send_signal(signal.SIGSTOP)
        for status in Path("/proc").glob("[0-9]*/status"):
            with contextlib.suppress(OSError):
                if f"\nPPid:\t{self._process.pid}\n".encode() in status.read_bytes():
                    os.kill(int(status.parent.name), signal.SIGKILL)
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()


@contextlib.contextmanager
def running_postgres() -> Iterator[Postgres]:
    with tempfile.TemporaryDirectory(prefix="comb-postgres-") as directory:
        server = Postgres(Path(directory))
        try:
            server.start()
            yield server
        finally:
            server.stop()
