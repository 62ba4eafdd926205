"""Makes an operator's mistakes with tiering, and checks that each is reported and loses nothing more. See s3.sh."""

import json
import secrets
import shutil
import subprocess

from s3_check import BUCKET, HOST, SMALL_FILES, Daemon, Site, free_ports, http, main, require, wait_for

TIERED = [*SMALL_FILES, "--tiering-local-bytes=1", "--archive-check-seconds=2", "--archive-snapshot-interval-seconds=2"]
MESSAGES = 128


def fill(daemon: Daemon) -> None:
    for _ in range(MESSAGES):
        daemon.push(secrets.token_hex(16_000))


def await_stubs(daemon: Daemon, segments: int = 3) -> None:
    files = [daemon.data / f"segments/{number + 1:016}.seg" for number in range(segments)]
    wait_for("offloading", lambda: all(file.read_bytes().startswith(b"CbRm") for file in files))


def tiered(site: Site, name: str, *flags: str) -> Daemon:
    daemon = Daemon(site, name, name, *TIERED, *flags)
    fill(daemon)
    await_stubs(daemon)
    daemon.await_archived()
    return daemon


def problem(daemon: Daemon, code: str) -> str:
    def causes() -> list[str]:
        listed = json.loads(http("GET", daemon.port, "/api/v1/problems"))["problems"]
        return [row["cause"] for row in listed if row["code"] == code]

    wait_for(f"the problem {code}", causes)
    return causes()[0]


def drain(daemon: Daemon, expected: int = MESSAGES) -> None:
    """Consumes the queue with a new group, and stops the daemon."""
    path = f"/api/v1/pop/queue/load?consumerGroup=g{secrets.token_hex(4)}&subscriptionMode=all&autoAck=true&batch=20"
    offsets: list[int] = []

    def is_drained() -> bool:
        popped = json.loads(http("GET", daemon.port, path) or "{}")
        offsets.extend(message["offset"] for message in popped.get("messages", []))
        return len(offsets) >= expected

    wait_for("all messages", is_drained)
    require(offsets == list(range(expected)), f"the offsets are {offsets}")
    daemon.stop()


def unmounted(site: Site) -> str:
    mount, volume = site.home / "mount", site.home / "volume"
    daemon = Daemon(site, "unmounted", None, f"--archive=file://{mount}", *TIERED)
    daemon.await_archived()
    daemon.stop()
    mount.rename(volume)
    daemon = Daemon(site, "unmounted", None, f"--archive=file://{mount}", *TIERED)
    fill(daemon)
    cause = problem(daemon, "archive_failing")
    volume.rename(mount)
    await_stubs(daemon)
    drain(daemon)
    return cause


def emptied(site: Site) -> str:
    daemon = tiered(site, "emptied")
    saved = {name: site.filer("GET", name) for name in site.objects("emptied/segments")}
    site.filer("DELETE", "emptied/segments?recursive=true")
    problem(daemon, "archive_incomplete")
    daemon.stop()
    site.filer("DELETE", "emptied?recursive=true")
    daemon = Daemon(site, "emptied", "emptied", *TIERED)
    cause = problem(daemon, "archive_incomplete")
    wait_for("a new snapshot", lambda: daemon.archive()["lagSeconds"] == 0)
    site.run("combctl", "status", f"--url={HOST}:{daemon.port}", status=1)
    site.ctl("emptied", "inspect", status=1)
    for name, data in saved.items():
        site.filer("PUT", name, data)
    daemon.await_archived()
    drain(daemon)
    return cause


def clone(site: Site) -> str:
    production = tiered(site, "production")
    production.stop()
    shutil.copytree(production.data, site.home / "clone")
    keys = f"comb:{site.environment['AWS_SECRET_ACCESS_KEY']}"
    marker = f"{site.environment['AWS_ENDPOINT_URL']}/{BUCKET}/production/holds/"
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", keys, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    subprocess.run(["curl", "-fsS", "--noproxy", "*", *signed, "-X", "PUT", "-d", "", marker], check=True)
    production = Daemon(site, "production", "production", *TIERED)
    copy = Daemon(site, "clone", "production", *TIERED, "--archive-retention-seconds=1")
    http("DELETE", copy.port, "/api/v1/resources/queues/load")
    problem(copy, "archive_held")
    cause = problem(production, "archive_conflict")
    drain(production)
    copy.stop()
    return cause


def staging(site: Site) -> str:
    source = tiered(site, "source")
    source.stop()
    for name in ("staging", "refreshed"):
        site.run("combctl", f"--data={source.data}", "restore", site.home / name)
    first = Daemon(site, "staging", "staging", *TIERED)
    wait_for("the adoption", lambda: len(site.objects("source/holds")) == 1)
    first.stop()
    for prefix in ("source", "staging"):
        refreshed = Daemon(site, "refreshed", prefix, *TIERED)
        cause = problem(refreshed, "archive_conflict")
        require("keep the old one" in cause, cause)
        drain(refreshed)
    site.filer("DELETE", "staging?recursive=true")
    drain(Daemon(site, "refreshed", "staging", *TIERED))
    return cause


def lost_object(site: Site) -> str:
    daemon = tiered(site, "object", "--archive-retention-seconds=1")
    earlier = set(site.objects("object/snapshots"))
    daemon.push("later")
    wait_for("a snapshot with stubs", lambda: not earlier & set(site.objects("object/snapshots")))
    daemon.stop()
    name = next(name for name in site.objects("object/segments") if ".seg." in name)
    site.filer("DELETE", name)
    data, archive = f"--data={daemon.data}", f"--from=s3://{BUCKET}/object"
    for command in (["restore", data], ["restore", archive], ["backup", "--local-only", data], ["salvage", data]):
        said = site.run("combctl", *command, site.home / secrets.token_hex(4), status=1)
        require(name.removeprefix("object/") in said.stdout + said.stderr, f"{command} said {said}")
    return "restore, restore --from, backup --local-only and salvage name it and fail"


def followers(site: Site) -> str:
    site.run("combctl", "cluster", "certificates", site.home / "certs", HOST)
    addresses = [f"{HOST}:{port}" for port in free_ports(3)]
    files = "".join(f'{kind}_file = "{site.home}/certs/{HOST}/{kind}.pem"\n' for kind in ("ca", "cert", "key"))
    sizes = '[log]\nsegment_bytes = "1MiB"\ncursor_file_bytes = "256KiB"\ngroup_bytes = "128KiB"\n'
    for number, address in enumerate(addresses):
        text = f'data = "{site.home}/node{number}"\n{sizes}[cluster]\naddress = "{address}"\n{files}'
        (site.home / f"node{number}.toml").write_text(text)
    site.run("combctl", "cluster", "init", f"--config={site.home}/node0.toml")

    def start(number: int, **variables: str) -> Daemon:
        config = f"--config={site.home}/node{number}.toml"
        return Daemon(site, f"node{number}", "cluster", config, *TIERED, probe="/health/live", **variables)

    nodes = [start(number) for number in range(3)]
    wait_for("a leader", lambda: http("GET", nodes[0].port, "/health"))
    url = f"--url={HOST}:{nodes[0].port}"
    for address in addresses[1:]:
        site.run("combctl", "cluster", "add", address, url)
    fill(nodes[0])
    await_stubs(nodes[0])
    site.run("combctl", "cluster", "status", "--wait=1m", url)
    for number in (1, 2):
        nodes[number].stop()
        nodes[number] = start(number, AWS_SECRET_ACCESS_KEY="mistyped")
        site.run("combctl", "cluster", "status", "--wait=1m", "--allow=archive_failing,remote_unavailable", url)
    said = site.run("combctl", "cluster", "status", url, status=1).stdout
    require("SignatureDoesNotMatch" in said, said)
    for node in nodes:
        node.stop()
    return "cluster status exits with 1 and names SignatureDoesNotMatch"


if __name__ == "__main__":
    main(unmounted, emptied, clone, staging, lost_object, followers)
