"""Tests the archive against a SeaweedFS server that it starts on the loopback. Run it through s3.sh."""

import argparse
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

HOST = "127.0.0.1"
BUCKET = "archives"
BATCH = 100
TIMEOUT_SECONDS = 120
SMALL_FILES = ["--log-segment-bytes=1MiB", "--log-cursor-file-bytes=256KiB", "--log-group-bytes=128KiB"]
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))

Json = dict[str, Any]


def require(condition: object, problem: str) -> None:
    if not condition:
        sys.exit(f"FAILED: {problem}")


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [int(listener.getsockname()[1]) for listener in sockets]


def http(method: str, port: int, path: str, body: bytes | None = None) -> bytes:
    headers = {"Accept": "application/json", "Content-Type": "application/json"}
    request = urllib.request.Request(f"http://{HOST}:{port}{path}", body, headers, method=method)
    with OPENER.open(request, timeout=30) as response:
        return bytes(response.read())


def wait_for(what: str, is_reached: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            if is_reached():
                return
        time.sleep(0.05)
    require(False, f"timed out waiting for {what}")


class Site:
    """The S3 server, and the programs that use it."""

    def __init__(self, options: argparse.Namespace, home: Path) -> None:
        self.options, self.home = options, home
        self.children: list[subprocess.Popen[bytes]] = []
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://{HOST}:{self.ports['s3.port']}",
            "AWS_ACCESS_KEY_ID": "comb",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(),
            "TMPDIR": str(home),
        }

    def spawn(self, log: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        with (self.home / f"{log}.log").open("ab") as output:
            environment = {**self.environment, **variables}
            arguments = [str(part) for part in command]
            self.children.append(subprocess.Popen(arguments, stdout=output, stderr=output, env=environment))
        return self.children[-1]

    def start_server(self) -> None:
        keys = {"accessKey": "comb", "secretKey": self.environment["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "comb", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        (self.home / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (self.home / "weed").mkdir(exist_ok=True)
        flags = {
            **self.ports,
            **dict.fromkeys(("ip", "ip.bind", "s3.ip.bind"), HOST),
            "dir": self.home / "weed",
            "master.telemetry": "false",
            "master.volumeSizeLimitMB": 1024,
            "volume.max": 64,
            "filer.localSocket": self.home / "filer.sock",
            "s3": "true",
            "s3.config": self.home / "s3.json",
            "s3.localSocket": self.home / "s3.sock",
            "s3.port.iceberg": 0,
        }
        weed = shutil.which("weed")
        self.server = self.spawn("weed", weed, "server", *(f"-{name}={value}" for name, value in flags.items()))
        wait_for("the filer", lambda: self.filer("PUT", "ready", os.urandom(1 << 16)))
        wait_for("the S3 port", self.accepts_connections)

    def accepts_connections(self) -> bool:
        with socket.create_connection((HOST, self.ports["s3.port"])):
            return True

    def filer(self, method: str, name: str, body: bytes | None = None) -> bytes:
        """Accesses an object through the file interface of SeaweedFS."""
        return http(method, self.ports["filer.port"], f"/buckets/{BUCKET}/{name}", body)

    def objects(self, folder: str) -> list[str]:
        entries = json.loads(self.filer("GET", f"{folder}/?limit=100000"))["Entries"] or []
        return sorted(f"{folder}/{Path(entry['FullPath']).name}" for entry in entries)

    def run(self, program: str, *arguments: object, status: int = 0) -> subprocess.CompletedProcess[str]:
        command = [str(part) for part in (self.options.bin / program, *arguments)]
        result = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        output = result.stdout + result.stderr
        require(result.returncode == status, f"{command} exited with {result.returncode}: {output}")
        return result

    def ctl(self, prefix: str, *arguments: object, status: int = 0) -> subprocess.CompletedProcess[str]:
        return self.run("combctl", "--json", *arguments, f"--from=s3://{BUCKET}/{prefix}", status=status)

    def restore(self, prefix: str, *flags: str) -> "Daemon":
        name = f"restored-{secrets.token_hex(4)}"
        self.ctl(prefix, "restore", self.home / name, *flags)
        return Daemon(self, name, None)


class Daemon:
    def __init__(
        self, site: Site, name: str, prefix: str | None, *flags: str, probe: str = "/health", **variables: str
    ) -> None:
        self.site, self.data, (self.port,) = site, site.home / name, free_ports(1)
        archive = [f"--archive=s3://{BUCKET}/{prefix}"] if prefix else []
        command = [site.options.bin / "combd", f"--data={self.data}", f"--port={self.port}", *archive, *flags]
        self.process = site.spawn(name, *command, **variables)
        wait_for(f"the daemon {name}", lambda: http("GET", self.port, probe))

    def archive(self) -> Json:
        return dict(json.loads(http("GET", self.port, "/health"))["archive"])

    def await_archived(self) -> int:
        def is_archived() -> bool:
            health = json.loads(http("GET", self.port, "/health"))
            return (health["raft"]["lag"], health["archive"]["state"], health["archive"]["lagSeconds"]) == (0, "ok", 0)

        wait_for("the archive", is_archived)
        return int(self.archive()["archivedSeq"])

    def await_state(self, state: str) -> str:
        wait_for(f"the state {state}", lambda: self.archive()["state"] == state)
        return str(self.archive()["error"])

    def push(self, payload: str) -> None:
        body = json.dumps({"items": [{"queue": "load", "payload": payload}]}).encode()
        require(b'"queued"' in http("POST", self.port, "/api/v1/push", body), "a push was not stored")

    def load(self, subcommand: str, *flags: str) -> Json:
        return dict(json.loads(self.site.run("combload", f"--address={HOST}:{self.port}", subcommand, *flags).stdout))

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(how)
        self.process.wait()


def responses(ledger: Path, samples: Path) -> Iterator[tuple[float, str]]:
    """Each ledger line with the time of its response. Both files list a connection's requests in order."""
    times: dict[int, deque[float]] = defaultdict(deque)
    for line in samples.read_text().splitlines():
        connection, due_us, latency_us, _ = line.split()
        times[int(connection)].append((int(due_us) + int(latency_us)) / 1e6)
    for line in ledger.read_text().splitlines():
        yield times[int(line.split()[0][8:], 16)].popleft(), line


def machine_loss(site: Site) -> str:
    options, ledger, samples = site.options, site.home / "ledger", site.home / "samples"
    daemon = Daemon(site, "lost", "loss", f"--archive-snapshot-interval-seconds={max(1, round(options.seconds / 3))}")
    daemon.await_archived()
    flags = [f"--rate={options.rate / BATCH}", f"--seconds={options.seconds + 1}", f"--ledger={ledger}"]
    address = f"--address={HOST}:{daemon.port}"
    load = site.spawn("load", options.bin / "combload", address, "push", *flags, f"--samples={samples}")
    began, lag = time.time(), 0.0
    while time.time() < began + options.seconds:
        lag = max(lag, daemon.archive()["lagSeconds"])
        time.sleep(0.05)
    daemon.stop(signal.SIGKILL)
    killed = time.time()
    shutil.rmtree(daemon.data)
    load.wait()

    lines = sorted(responses(ledger, samples))
    answered = [at for at, line in lines if line.endswith(" stored")]
    rate = len(answered) * BATCH / (killed - began)
    is_timed = options.window < options.seconds
    require(rate > 0.9 * options.rate or not is_timed, f"the load reached only {rate:.0f} messages/s")
    cutoff = killed - options.window
    ledger.write_text("".join(f"{line if at < cutoff else line.replace('stored', 'unknown')}\n" for at, line in lines))
    restoring = time.monotonic()
    restored = site.restore("loss")
    seconds = time.monotonic() - restoring
    kept = restored.load("verify", f"--ledger={ledger}")["messages"]
    restored.stop()
    require(kept > 0, "the restore is empty")
    # Commits are restored in order, so the first lost response is about this one.
    window = killed - answered[kept // BATCH] if kept // BATCH < len(answered) else 0
    return (
        f"{rate:,.0f} messages/s; {kept:,} of {len(answered) * BATCH:,} messages restored in {seconds:.1f} s; "
        f"the last {window:.2f} s were lost; the highest lag in /health was {lag:.2f} s"
    )


def outage(site: Site) -> str:
    daemon = Daemon(site, "outage", "outage")
    daemon.await_archived()
    ledger = site.home / "outage.ledger"
    flags = [f"--rate={site.options.rate / BATCH}", "--seconds=2", f"--ledger={ledger}"]
    reports = [daemon.load("push", *flags)]
    site.server.send_signal(signal.SIGSTOP)
    reports.append(daemon.load("push", *flags))
    require(daemon.archive()["lagSeconds"] > 1, "the lag does not grow while the store hangs")
    site.server.kill()
    site.server.wait()
    reports.append(daemon.load("push", *flags))
    require("cannot access the archive" in daemon.await_state("failing"), "the outage is not reported")
    site.start_server()
    daemon.await_archived()
    daemon.stop(signal.SIGKILL)
    restored = site.restore("outage")
    kept = restored.load("verify", f"--ledger={ledger}")["messages"]
    restored.stop()
    up, hung, down = (report["latency_us"]["p99"] / 1000 for report in reports)
    return f"all {kept:,} messages restored; push p99 {up:.1f} ms with the store up, {hung:.1f} hung, {down:.1f} down"


def damage(site: Site) -> str:
    daemon = Daemon(site, "damage", "damage", *SMALL_FILES)
    for number in range(3):
        daemon.await_archived()
        daemon.push(str(number))
    wait_for("the second snapshot", lambda: len(site.objects("damage/snapshots")) == 2)
    daemon.stop()
    site.ctl("damage", "verify")
    for name in (site.objects("damage/log")[-2], site.objects("damage/files")[0]):
        original, short = site.filer("GET", name), name.removeprefix("damage/")
        changed = original[:40] + b"\xff" + original[41:]
        for problem, method, body in (("is corrupt", "PUT", changed), ("is missing", "DELETE", None)):
            site.filer(method, name, body)
            findings = json.loads(site.ctl("damage", "verify", status=1).stdout)["findings"]
            require([finding["object"] for finding in findings] == [short], f"verify found {findings}")
            if short.startswith("files/"):
                site.ctl("damage", "restore", site.home / f"despite-{method}")
                continue
            error = site.ctl("damage", "restore", site.home / "never", status=2).stderr
            require(f"{short} {problem}" in error, f"restore said {error}")
        site.filer("PUT", name, original)
    site.ctl("damage", "verify")
    return "verify names corrupt and missing objects, and restore names a log object and does without a snapshot file"


def two_writers(site: Site) -> str:
    first = Daemon(site, "first", "writers", *SMALL_FILES)
    first.push("shared")
    first.await_archived()
    first.stop()
    shutil.copytree(first.data, site.home / "second")
    first, second = (Daemon(site, name, "writers", *SMALL_FILES) for name in ("first", "second"))
    second.await_archived()
    first.push("first")
    first.await_archived()
    second.push("second")
    error = second.await_state("conflict")
    stranger = Daemon(site, "stranger", "writers", *SMALL_FILES)
    require("another log" in stranger.await_state("conflict"), "an unrelated log is not recognized")
    for daemon in (first, second, stranger):
        daemon.stop()
    payloads = [json.loads(line)["payload"] for line in site.ctl("writers", "export", "load").stdout.splitlines()]
    require(payloads == ["shared", "first"], f"the archive holds {payloads}")
    return f"the copy reports: {error}"


def retention(site: Site) -> str:
    flags = ["--archive-snapshot-interval-seconds=1", "--archive-retention-seconds=2"]
    daemon = Daemon(site, "retention", "retention", *SMALL_FILES, *flags)
    daemon.await_archived()

    def objects() -> set[str]:
        return {name for folder in ("log", "snapshots", "files") for name in site.objects(f"retention/{folder}")}

    def has_expired() -> bool:
        daemon.push("x" * 50_000)
        return not first & objects()

    first = objects()
    wait_for("the first objects to expire", has_expired)
    daemon.stop()
    site.ctl("retention", "verify")
    oldest = json.loads(site.ctl("retention", "inspect").stdout)["restorableFromTime"]
    site.restore("retention", f"--to-time={oldest}").stop()
    return f"the first {len(first)} objects were deleted, and the oldest remaining point was restored"


def wrong_key(site: Site) -> str:
    daemon = Daemon(site, "denied", "denied", *SMALL_FILES, AWS_SECRET_ACCESS_KEY="not-the-secret")
    daemon.push("served")
    error = daemon.await_state("failing")
    daemon.stop()
    require("SignatureDoesNotMatch" in error, f"/health says {error}")
    require("not-the-secret" not in (site.home / "denied.log").read_text(), "the secret is in the log")
    return "/health reports SignatureDoesNotMatch"


def main(*checks: Callable[[Site], str]) -> None:
    scenarios = {check.__name__: check for check in checks}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory with combd, combctl and combload")
    parser.add_argument("--rate", type=int, default=50_000, help="messages per second (%(default)s)")
    parser.add_argument("--seconds", type=float, default=15, help="load before the kill (%(default)s)")
    parser.add_argument("--window", type=float, default=2, help="seconds that the restore may lack (%(default)s)")
    parser.add_argument("--only", choices=scenarios, action="append", help="run this scenario; may be repeated")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory(prefix="comb-s3-") as home:
        site = Site(options, Path(home))
        try:
            site.start_server()
            for name in options.only or scenarios:
                print(f"{name}: {scenarios[name](site)}", flush=True)
        except BaseException:
            for log in sorted(site.home.glob("*.log"), key=os.path.getmtime)[-3:]:
                print(f"--- {log.name}\n{log.read_text()[-2000:]}", file=sys.stderr)
            raise
        finally:
            for child in site.children:
                child.kill()
                child.wait()


if __name__ == "__main__":
    main(machine_loss, damage, two_writers, retention, wrong_key, outage)
