"""The map of a sharded deployment, and where a request goes. The routing functions equal those of src/shards.rs."""

import random
import ssl
import time
import zlib
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ._errors import ConfigurationError
from ._messages import GeneratedId, Json, Push
from ._nodes import Nodes

SLOTS = 1024
# The bits of a partition id above these hold the number of its shard.
PARTITION_BITS = 48
# While a shard is unavailable, so many other nodes are asked for the map at this interval.
REFRESH_NODES, REFRESH_SECONDS = 4, 2
# A call that can do without a shard waits this long for it, and less if the shard is already failing.
SKIP_SECONDS, SKIP_FAILING_SECONDS = 2, 0.5


def routing_key(name: str, untagged: str | None = None) -> str:
    """The text between the first `{` and the next `}`. Without such a tag it is `untagged`, or else the name."""
    tag, closed, _ = name.partition("{")[2].partition("}")
    return tag if tag and closed else untagged or name


def shard_of_partition(partition_id: str) -> int:
    return int(partition_id) >> PARTITION_BITS if partition_id.isdecimal() else 0


def _is_keyless(partition: str) -> bool:
    return partition in ("", "Default") or partition.startswith("Default-")


class Rule(NamedTuple):
    shards: tuple[int, ...] = (0,)
    auto_partitions: bool = False

    @property
    def is_spread(self) -> bool:
        return len(self.shards) > 1

    def shard(self, key: str) -> int:
        return self.shards[zlib.crc32(key.encode(errors="replace")) % SLOTS % len(self.shards)]

    def routes_by_id(self, partition: str) -> bool:
        return self.auto_partitions and _is_keyless(str(partition or ""))

    def message_key(self, partition: str, transaction_id: str) -> str:
        """A name that is not a string is left for the daemon to reject."""
        if self.routes_by_id(partition):
            return routing_key(str(transaction_id))
        return "Default" if _is_keyless(name := str(partition or "")) else routing_key(name)

    def owner(self, partition: str, transaction_id: str) -> int:
        return self.shard(self.message_key(partition, transaction_id)) if self.is_spread else self.shards[0]

    def with_routed_id(self, push: Push) -> Push:
        """Adds the message's routing key to a generated id, as a contract requires."""
        if not (self.is_spread and isinstance(name := push.transaction_id, GeneratedId)):
            return push
        if (key := self.message_key(push.partition, name)) == name or "}" in key:
            return push
        name.sent_as = f"{{{key}}}{name}"
        return replace(push, transaction_id=f"{{{key}}}{name}")


class ShardMap:
    def __init__(self, document: Json) -> None:
        self.document = document
        self.deployment, self.version = str(document["deployment"]), int(document["version"])
        self.ids = [str(shard["id"]) for shard in document["shards"]]
        self.urls = {
            number: tuple(map(str, shard["urls"]))
            for number, shard in enumerate(document["shards"])
            if not self.ids[number].startswith("removed-")
        }
        """By shard. A removed shard keeps its position in `ids`, but must not be contacted."""
        self.rules = {
            str(rule["prefix"]): Rule(tuple(rule["shards"]), rule.get("autoPartitions", False))
            for rule in document["rules"]
        }

    def rule(self, name: str) -> Rule:
        return next((rule for prefix, rule in self.rules.items() if str(name).startswith(prefix)), Rule())

    def in_use(self) -> list[int]:
        """The shards that can hold data."""
        return sorted({0}.union(*(rule.shards for rule in self.rules.values())))

    def addressee(self, shard: int) -> int:
        """Shard 0 stands in for one that this map lacks, and responds with a newer map if there is one."""
        return shard if shard in self.urls else 0

    def header(self, shard: int) -> str:
        return f"{self.ids[shard]}/{self.version}" if self.version else "none"


NO_MAP = ShardMap({"deployment": "", "version": 0, "shards": [{"id": "", "urls": []}], "rules": []})


class MapChanged(Exception):
    """A request was routed with an outdated map. Its latest attempt changed nothing, and the caller routes again."""


@dataclass(frozen=True)
class Route:
    shard: int | None = 0
    """None is the shard at the configured URLs."""
    plan: ShardMap | None = None
    """The map that the shard was chosen with, if another one could change the choice."""
    queues: Collection[str] = ()
    """The queues whose rules were used; by default, all rules were. A shard that lacks one gets it."""
    follows: bool = False
    """The caller handles a rejection that names another owner."""
    is_brief: bool = False
    """The caller can do without this shard, so the timeout is short."""

    def is_outdated(self, current: ShardMap) -> bool:
        if (plan := self.plan) is None or plan is current:
            return False
        if self.queues:
            return any(plan.rule(queue) != current.rule(queue) for queue in self.queues)
        return plan.rules != current.rules


@dataclass
class Position:
    """The latest `Comb-Position` of a shard. Sending it back lets a daemon notice that it has lost commits."""

    value: str = "none"

    def update(self, header: str | None) -> None:
        if header and len(header) < 100 and header.isascii() and header.isprintable():
            self.value = header


class Deployment:
    """The configured URLs, and what their responses have revealed about shards."""

    def __init__(self, urls: Sequence[str], tls: ssl.SSLContext | None) -> None:
        self.configured, self._tls = Nodes(urls, tls), tls
        self.map = NO_MAP
        self.home = 0
        """The shard at the configured URLs."""
        self.failing: set[int] = set()
        """The shards whose latest request failed at all of their nodes, or was skipped for its slowness."""
        self.positions = defaultdict[int, Position](Position)
        self._nodes: dict[tuple[str, ...], Nodes] = {}
        self._refresh_at = 0.0
        self._original = ""
        """The id of shard 0 in the first map."""

    def close(self) -> None:
        for nodes in (self.configured, *self._nodes.values()):
            nodes.close()

    def skip_after(self, shard: int | None) -> float:
        return SKIP_FAILING_SECONDS if shard in self.failing else SKIP_SECONDS

    def permitted(self, urls: Collection[str]) -> list[str]:
        scheme = "https://" if all(url.startswith("https://") for url in self.configured.urls) else "http"
        return [url for url in urls if url.startswith(scheme)]

    def nodes(self, known: ShardMap, shard: int) -> Nodes:
        urls = known.urls[shard]
        # Without rules, the map's URLs may be unreachable for a client that has worked so far.
        if known is NO_MAP or not (known.rules or shard or self.home):
            if known is NO_MAP or known.ids[0] == self._original:
                return self.configured
            urls = (*self.permitted(urls), *self.configured.urls)
        if (nodes := self._nodes.get(urls)) is None:
            plain = [url for url in urls if not url.startswith("https://")]
            if plain and all(url.startswith("https://") for url in self.configured.urls):
                raise ConfigurationError(
                    f"shard {shard} has the URL {plain[0]}, but this client uses TLS; give the shard https URLs"
                )
            nodes = self._nodes.setdefault(urls, Nodes(urls, self._tls))
        return nodes

    def adopt(self, response: Json) -> None:
        """Takes the first map, or a newer one of the same deployment."""
        try:
            offered, shard, known = ShardMap(response["map"]), int(response["shard"]), self.map
        except (KeyError, TypeError, ValueError):
            return
        is_newer = offered.version > known.version and (known is NO_MAP or offered.deployment == known.deployment)
        if is_newer and response.get("active", True):
            if known is NO_MAP:
                self.home, self._original = shard, offered.ids[0]
            self._nodes = {urls: nodes for urls, nodes in self._nodes.copy().items() if urls in offered.urls.values()}
            self.map = offered

    def informants(self, shard: int) -> list[str]:
        """The URLs to ask whether this shard has moved. There are none if some were asked recently."""
        if (known := self.map) is NO_MAP or time.monotonic() < self._refresh_at:
            return []
        self._refresh_at = time.monotonic() + REFRESH_SECONDS
        urls = {url for each in (self.configured.urls, *known.urls.values()) for url in each}
        allowed = self.permitted(urls - set(known.urls.get(shard, ())))
        return random.sample(allowed, min(len(allowed), REFRESH_NODES))
