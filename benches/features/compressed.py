"""What the compression of sealed segments saves and costs, paired with `log.compression = "off"`.

The payloads are generated JSON orders with realistic fields, each pushed to a random one of 20,000 partitions. They
repeat only after more than a segment. The backlog is written once, and each side gets a copy. Needs 16 GB of disk space.
"""

import json
import os
import random
import shutil
import statistics
import time
import uuid
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from harness import Benchmark, Daemon, Json, Options, interleave, median_range, running, scaled

MESSAGES = 4_000_000
PARTITIONS = 20_000
ORDERS = 150_000
MODE = "COMB_LOG_COMPRESSION"
# The wait of `idle` mode, and a margin.
DELAY_SECONDS = 32

FIRST_NAMES = "Anna Ben Carla David Elena Farid Grace Hiro Ines Jonas Kavya Liam Maria Noah Olga Pedro Rosa Wei"
LAST_NAMES = "Andersen Brown Costa Dubois Evans Fischer Garcia Haddad Ito Jansen Kowalski Lopez Novak Patel Rossi"
STREETS = "Station Church Park Mill Garden Market Bridge Lake Hill School Harbour Forest River Castle"
CITIES = "Berlin/DE Hamburg/DE Paris/FR Lyon/FR Madrid/ES Milan/IT Vienna/AT Dublin/IE Porto/PT Ghent/BE Utrecht/NL"
PRODUCTS = "Lamp Kettle Backpack Jacket Keyboard Blanket Notebook Speaker Bottle Charger Towel Chair Helmet"
COLOURS = "Black White Grey Blue Green Red Silver Beige"


def order(rng: random.Random, number: int) -> str:
    def pick(words: str) -> str:
        return rng.choice(words.split())

    first, last, (city, country) = pick(FIRST_NAMES), pick(LAST_NAMES), pick(CITIES).split("/")
    items: list[Json] = [
        {
            "sku": f"SKU-{rng.randrange(100_000):05}",
            "name": f"{pick(COLOURS)} {pick(PRODUCTS)}",
            "quantity": rng.choice((1, 1, 1, 2, 3)),
            "price": rng.randrange(3, 200) * 100 + 99,
        }
        for _ in range(rng.choice((1, 2, 2, 3, 3, 3)))
    ]
    document = {
        "orderId": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
        "createdAt": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(1_770_000_000 + number // 20)),
        "status": pick("created paid paid shipped"),
        "customer": {
            "id": rng.randrange(PARTITIONS),
            "name": f"{first} {last}",
            "email": f"{first}.{last}{rng.randrange(100)}@example.com".lower(),
        },
        "shipping": {
            "street": f"{rng.randrange(1, 200)} {pick(STREETS)} {pick('Street Road Lane')}",
            "city": city,
            "postalCode": f"{rng.randrange(100_000):05}",
            "country": country,
        },
        "items": items,
        "payment": {"method": pick("card card transfer wallet"), "last4": f"{rng.randrange(10_000):04}"},
        "total": sum(item["quantity"] * item["price"] for item in items),
        "currency": "EUR",
    }
    return json.dumps(document, separators=(",", ":"))


def is_sealed(path: Path) -> bool:
    return path.with_suffix(".idx").exists()


def allocated(daemon: Daemon, sealed_only: bool) -> int:
    files = [path for path in (daemon.home / "data").rglob("*") if is_sealed(path) or not sealed_only]
    return sum(path.stat().st_blocks * 512 for path in files)


class Backlog:
    """The same messages in an uncompressed and a compressed directory."""

    def __init__(self, options: Options, cleanup: ExitStack) -> None:
        self.options, self.cleanup = options, cleanup
        self.plain = cleanup.enter_context(running(options))
        rng, file = random.Random(1), self.plain.home / "orders"
        orders = [order(rng, number) for number in range(ORDERS)]
        file.write_text("\n".join(orders))
        self.load: Json = {"payload_file": file, "partitions": PARTITIONS, "spread": True, "zipf": 0}
        self.plain.stop()
        self.plain.start({MODE: "off"})
        self.messages = self.plain.fill(scaled(options, MESSAGES), **self.load)
        self.payload_bytes = round(self.messages * statistics.fmean(map(len, orders)))
        self.plain.settle()
        self.plain.stop()

    def copy(self, cleanup: ExitStack, mode: str) -> Daemon:
        """Starts a daemon on a copy of the uncompressed directory."""

        def link_or_copy(source: str, target: str) -> None:
            if is_sealed(Path(source)):
                os.link(source, target)
            else:
                shutil.copy(source, target)

        daemon = cleanup.enter_context(running(self.options))
        daemon.stop()
        shutil.rmtree(daemon.home / "data")
        shutil.copytree(self.plain.home / "data", daemon.home / "data", copy_function=link_or_copy)
        daemon.evict_page_cache()
        daemon.start({MODE: mode})
        return daemon

    @cached_property
    def compressed(self) -> Daemon:
        daemon, deadline = self.copy(self.cleanup, "eager"), time.monotonic() + 900
        while not daemon.metric("compressed_segments") or daemon.metric("compression_pending_segments"):
            if time.monotonic() > deadline or not allocated(self.plain, sealed_only=True):
                raise daemon.failure("the backlog was not compressed; it must fill at least one segment")
            time.sleep(0.5)
        daemon.stop()
        return daemon

    def size(self) -> list[Json]:
        def side(daemon: Daemon) -> Json:
            return {
                "value": allocated(daemon, sealed_only=False) / self.payload_bytes,
                "messages": self.messages,
                "payload_bytes": self.payload_bytes,
                "sealed_bytes": allocated(daemon, sealed_only=True),
            }

        return [{"baseline": side(self.plain), "measured": side(self.compressed)}]

    def drain(self) -> list[Json]:
        def side(daemon: Daemon, number: int) -> Json:
            daemon.evict_page_cache()
            daemon.start({MODE: "off"})
            sample = daemon.drain([f"g{number}"], self.messages, seconds=10 * self.options.seconds)
            daemon.stop()
            return {**sample, "value": sample["rate"]}

        plain, compressed = self.plain, self.compressed
        return interleave(
            self.options.rounds, baseline=lambda number: side(plain, number), measured=lambda n: side(compressed, n)
        )

    def push(self) -> list[Json]:
        """The baseline is measured while the other daemon waits to compress, and after that daemon has stopped."""
        with ExitStack() as cleanup:
            off, idle = self.copy(cleanup, "off"), self.copy(cleanup, "idle")
            due = time.monotonic() + DELAY_SECONDS
            rate = off.push(**self.load, seconds=2)["rate"] / 2 / 100

            def side(daemon: Daemon) -> Json:
                sample = daemon.measure("push", {**self.load, "rate": rate, "seconds": self.options.seconds})
                return {**sample, "value": sample["p99_ms"], "compressed": daemon.metric("compressed_segments")}

            idle.push(**self.load, rate=rate, seconds=1)
            baseline: list[Json] = []
            while len(baseline) < self.options.rounds / 2 and time.monotonic() + self.options.seconds + 4 < due:
                baseline.append(side(off))
            time.sleep(max(0, due - time.monotonic()))
            before = idle.metric("compressed_segments")
            measured = [side(idle) for _ in range(self.options.rounds)]
            if measured[-1]["compressed"] == before:
                raise idle.failure("no segment was compressed during the measurement; the machine has no spare CPU")
            idle.stop()
            baseline += [side(off) for _ in range(self.options.rounds - len(baseline))]
            return [{"baseline": one, "measured": other} for one, other in zip(baseline, measured, strict=True)]


def cells(rounds: list[Json]) -> list[str]:
    values = [statistics.median(pair[side]["value"] for pair in rounds) for side in ("baseline", "measured")]
    ratios = [pair["measured"]["value"] / pair["baseline"]["value"] for pair in rounds]
    return [f"{value:,.{2 if value < 1000 else 0}f}" for value in values] + [median_range(ratios)]


TITLES = {
    "size": "disk bytes per payload byte, all files",
    "push": "push p99 in ms at half of the maximum rate, while segments are compressed",
    "drain": "drain with an empty page cache, msg/s",
}

BENCHMARK = Benchmark("compressed", TITLES, ("uncompressed", "compressed", "ratio (range)"), cells)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=4.0, rounds=2).parse_args()
    with ExitStack() as stack:
        backlogs: list[Backlog] = []

        def measure(name: str) -> list[Json]:
            if not backlogs:
                backlogs.append(Backlog(arguments, stack))
            return {"size": Backlog.size, "push": Backlog.push, "drain": Backlog.drain}[name](backlogs[0])

        BENCHMARK.run(arguments, measure)
