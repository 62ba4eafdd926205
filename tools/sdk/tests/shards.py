"""A deployment of real daemons or clusters. It uses plain HTTP, so that it does not rely on a library's routing."""

import asyncio
import contextlib
import copy
import itertools
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import uuid
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from doubles import Proxy, proxy_to, serve
from shop import QUEUE, SMALL_FILES, Process, exit_status, kill, until

Table = dict[str, Any]


def owner(key: str, shards: int = 2) -> int:
    """The shard of a routing key under a rule for all shards."""
    return zlib.crc32(key.encode()) % 1024 % shards


def names(shard: int, count: int, prefix: str = "p") -> list[str]:
    """Routing keys that belong to one of two shards."""
    candidates = (f"{prefix}{number}" for number in itertools.count())
    return list(itertools.islice((name for name in candidates if owner(name) == shard), count))


def rejection(status: int, code: str) -> web.Response:
    return web.json_response(
        {"code": code, "error": "rejected by a double"}, status=status, headers={"Retry-After": "1"}
    )


async def inactive(request: web.BaseRequest) -> web.Response | None:
    """Makes a proxy respond like a shard that was replaced."""
    return rejection(503, "shard_inactive") if "Comb-Shard" in request.headers else None


class Node:
    """A daemon that keeps its port and its data across restarts."""

    def __init__(self, deployment: "Deployment", *flags: str, member: bool = False) -> None:
        self._deployment, self.flags = deployment, [*SMALL_FILES, *deployment.flags, *flags]
        self.data = deployment.directory / f"node-{uuid.uuid4().hex[:8]}"
        self.log = self.data.with_suffix(".log")
        self.process: Process | None = None
        self.relocate()
        if member:
            self.peer, files = f"127.0.0.1:{deployment.reserve_port()}", deployment.directory / "certificates/127.0.0.1"
            self.flags += [f"--cluster-{name}-file={files / name}.pem" for name in ("ca", "cert", "key")]
            self.flags.append(f"--cluster-address={self.peer}")
        deployment.cleanup.callback(self._remove)

    def relocate(self) -> None:
        """Takes another port for the next start."""
        self.port = self._deployment.reserve_port()

    @property
    def url(self) -> str:
        scheme = "https" if any(flag.startswith("--tls") for flag in self.flags) else "http"
        return f"{scheme}://127.0.0.1:{self.port}"

    def twin(self) -> "Node":
        """Another daemon with the port and the paths of this stopped one."""
        self._deployment.cleanup.callback((twin := copy.copy(self)).kill)
        return twin

    def start(self, data: Path | None = None) -> None:
        """Starts or restarts it, optionally with another directory."""
        self.kill()
        command = [os.environ["COMBD"], f"--data={data or self.data}", f"--port={self.port}", *self.flags]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            kill(self.process)
            self.process = None

    async def stop(self) -> None:
        self.process.terminate()
        assert await exit_status(self.process) == 0

    async def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(os.waitpid, self.process.pid, os.WUNTRACED)

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def _remove(self) -> None:
        self.wipe()
        if self.log.exists():
            print(f"--- {self.url}\n{self.log.read_text()[-1000:]}", file=sys.stderr)


class Shard:
    """One node, or the nodes of a cluster."""

    def __init__(self, deployment: "Deployment", nodes: list[Node]) -> None:
        self._deployment, self.nodes = deployment, nodes
        self._proxy: Proxy | None = None

    @property
    def url(self) -> str:
        return self._proxy.url if self._proxy else ",".join(node.url for node in self.nodes)

    async def proxied(self) -> Proxy:
        """Changes `url` to that of a proxy. `request` still goes to the daemon."""
        self._proxy = await self._deployment.cleanup.enter_async_context(proxy_to(self.url))
        return self._proxy

    def start(self) -> None:
        for node in self.nodes:
            node.start()

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Waits until a node responds, and expects success. `path` follows /api/v1/."""
        http, nodes = self._deployment.http, itertools.cycle(self.nodes)

        async def attempt() -> list[Any] | None:
            url, tls = f"{next(nodes).url}/api/v1/{path}", self._deployment.tls
            with contextlib.suppress(aiohttp.ClientError):
                async with http.request(method, url, json=body, ssl=tls) as response:
                    if response.status < 500:
                        assert response.ok, await response.text()
                        return [await response.json(content_type=None)]
            return None

        return (await until(attempt))[0]

    async def listening(self) -> None:
        """Waits for its first node, without a token."""

        async def is_ready() -> bool:
            with contextlib.suppress(aiohttp.ClientError):
                async with self._deployment.http.get(f"{self.nodes[0].url}/health") as response:
                    return response.ok
            return False

        await until(is_ready)

    async def counts(self) -> dict[str, Table]:
        """The numbers of messages, by queue and state."""
        return {each["name"]: each["messages"] for each in (await self.request("GET", "resources/queues"))["queues"]}

    async def operations(self, queue: str) -> list[Table]:
        found = {}
        for settled in ("false", "true"):
            after: str | None = ""
            while after is not None:
                page = await self.request("GET", f"operations?queue={queue}&settled={settled}{after}")
                found |= {each["id"]: each for each in page["operations"]}
                after = page["next"] and f"&after={page['next']}"
        return list(found.values())

    async def leader(self) -> Node:
        """Waits until all nodes of the cluster are ready."""

        async def find() -> Node | None:
            roles, http, tls = {}, self._deployment.http, self._deployment.tls
            with contextlib.suppress(aiohttp.ClientError):
                for node in self.nodes:
                    async with http.get(f"{node.url}/health", raise_for_status=True, ssl=tls) as response:
                        roles[(await response.json())["raft"]["role"]] = node
                return roles.get("leader")
            return None

        leader: Node = await until(find)
        return leader

    async def grow(self) -> None:
        """Adds a new node to the cluster."""
        (node := Node(self._deployment, member=True)).start()
        await self._change_members("add", node.peer)
        self.nodes.append(node)

    async def shrink(self) -> None:
        """Removes the cluster's oldest node."""
        await self._change_members("remove", self.nodes[0].peer, "--yes")
        self.nodes.pop(0).kill()

    async def _change_members(self, *arguments: str) -> None:
        await self.leader()
        await self._deployment.combctl("cluster", *arguments, f"--url={self.nodes[-1].url}")


class Deployment:
    def __init__(self, directory: Path, cleanup: contextlib.AsyncExitStack, http: aiohttp.ClientSession) -> None:
        self.directory, self.cleanup, self.http = directory, cleanup, http
        self.tls: ssl.SSLContext | bool = True
        self.flags: list[str] = []
        """For every new node."""
        self.shards: list[Shard] = []
        self._map: Table = {"deployment": uuid.uuid4().hex, "version": 0, "rules": []}
        self._ids: dict[Shard, str] = {}
        self.removed: list[Table] = []
        """The entries of the map that follow those of `shards`."""

    def reserve_port(self) -> int:
        """Bound but not listening, so that no other socket takes the port while its daemon is down."""
        held = self.cleanup.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return int(held.getsockname()[1])

    async def combctl(self, *arguments: object, statuses: tuple[int, ...] = (0,)) -> tuple[int, str]:
        with (log := self.directory / "combctl.log").open("wb") as output:
            process = subprocess.Popen([os.environ["COMBCTL"], *map(str, arguments)], stdout=output, stderr=output)
        self.cleanup.callback(kill, process)
        assert await exit_status(process) in statuses, log.read_text()
        return process.returncode, log.read_text()

    async def healthy(self, url: str) -> None:
        """Waits until `combctl status` exits with 0."""

        async def is_healthy() -> bool:
            status, output = await self.combctl("status", f"--url={url}", statuses=(0, 1, 5))
            print(output if status else "", end="")
            return status == 0

        await until(is_healthy)

    def add_daemon(self, *flags: str) -> Shard:
        """Starts a daemon, which the next `publish` makes a shard."""
        self.shards.append(shard := Shard(self, [Node(self, *flags)]))
        shard.start()
        return shard

    async def add_removed(self) -> list[str]:
        """Gives the next map the entry of a removed shard. Returns the list of the requests to its URL."""
        requests: list[str] = []

        async def record(request: web.BaseRequest) -> web.Response:
            requests.append(request.path)
            return web.Response(status=502)

        url = await self.cleanup.enter_async_context(serve(record))
        self.removed.append({"id": f"removed-{len(self.shards) + len(self.removed)}", "urls": [url]})
        return requests

    async def add_cluster(self) -> Shard:
        """Like `add_daemon`, with three nodes."""
        if not (certificates := self.directory / "certificates").exists():
            await self.combctl("cluster", "certificates", certificates, "127.0.0.1")
        first = Node(self, member=True)
        sizes = (flag.removeprefix("--log-").replace("-", "_").replace("=", ' = "') + '"' for flag in SMALL_FILES)
        (settings := self.directory / "init.toml").write_text("\n".join([f'data = "{first.data}"', "[log]", *sizes]))
        await self.combctl("cluster", "init", f"--config={settings}", f"--address={first.peer}", "--yes")
        self.shards.append(shard := Shard(self, [first]))
        shard.start()
        await shard.grow()
        await shard.grow()
        return shard

    async def publish(self, *rules: Table) -> None:
        """Gives all shards the next version of the map, with their current URLs and these further rules."""
        for shard in self.shards:
            self._ids[shard] = self._ids.get(shard) or (await shard.request("GET", "shards"))["id"]
        self._map["shards"] = [{"id": self._ids[shard], "urls": shard.url.split(",")} for shard in self.shards]
        self._map["shards"] += self.removed
        self._map["rules"] += [{"shards": list(range(len(self.shards)))} | rule for rule in rules]
        self._map["version"] += 1
        for number, shard in enumerate(self.shards):
            await shard.request("PUT", "shards", {"shard": number, "map": self._map})


@contextlib.asynccontextmanager
async def deployment_in(directory: Path) -> AsyncIterator[Deployment]:
    async with contextlib.AsyncExitStack() as cleanup:
        yield Deployment(directory, cleanup, await cleanup.enter_async_context(aiohttp.ClientSession()))


async def configure(*shards: Shard, queue: str = QUEUE, **options: object) -> None:
    for shard in shards:
        await shard.request("POST", "configure", {"queue": queue, "options": options})


async def push(deployment: Deployment, *orders: str, queue: str = QUEUE) -> None:
    """Pushes each order to the partition with its name."""
    for order in orders:
        item = {"queue": queue, "partition": order, "transactionId": order, "payload": {"id": order}}
        await deployment.shards[owner(order)].request("POST", "push", {"items": [item]})


async def stored(shard: Shard, partition: str, queue: str = QUEUE) -> list[Table]:
    entry = {"queue": queue, "partition": partition, "offset": 0}
    return list((await shard.request("POST", "fetch", {"entries": [entry]}))["entries"][0]["records"])


async def stored_ids(shard: Shard, partition: str, queue: str = QUEUE) -> list[str]:
    return [record["payload"]["id"] for record in await stored(shard, partition, queue)]


async def totals(*shards: Shard, queue: str = QUEUE) -> list[int]:
    return [(await shard.counts()).get(queue, {"total": 0})["total"] for shard in shards]


async def drained(*shards: Shard) -> None:
    async def is_drained() -> bool:
        counts = [each for shard in shards for each in (await shard.counts()).values()]
        return not any(each["pending"] or each["processing"] for each in counts)

    await until(is_drained)
