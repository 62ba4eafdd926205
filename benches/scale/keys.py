"""Memory and restart time of a daemon that holds millions of keys.

A scenario writes its keys once and rests for --seconds. Each round then sends SIGKILL and starts the daemon again.

Keys have 16 bytes and values 32. Memory is anonymous memory above idle, after the load and after a warm restart.
"""

import signal
import time
from functools import partial

from harness import Benchmark, Daemon, Json, Options, median_range, memory_cell, proc_field, running, scaled

KEY_BYTES = 16
VALUE_BYTES = 32
SETTINGS = {"COMB_KV_MEMORY_BYTES": str(8 << 30)}

# The number of keys, and their time to live.
SCENARIOS = {"1m": (1_000_000, None), "1m-ttl": (1_000_000, 86_400), "10m": (10_000_000, None)}


def resting_bytes(daemon: Daemon) -> int:
    daemon.settle()
    return 1024 * int(proc_field(f"/proc/{daemon.process.pid}/status", "RssAnon"))


def restart(daemon: Daemon) -> float:
    daemon.stop(signal.SIGKILL)
    return round(daemon.start(SETTINGS), 3)


def measure(options: Options, name: str) -> list[Json]:
    keys, ttl = scaled(options, SCENARIOS[name][0]), SCENARIOS[name][1]
    with running(options) as daemon:
        restart(daemon)
        empty = resting_bytes(daemon)
        shape = {"count": keys, "ttl": ttl, "payload": VALUE_BYTES, "batch": 256, "connections": 8, "seconds": 3600}
        rate = daemon.measure("put", shape)["rate"]
        time.sleep(options.seconds)
        loaded = {"keys": keys, "rate": rate, "loaded_bytes": resting_bytes(daemon) - empty}
        rounds = []
        for _ in range(options.rounds):
            restarted = {"restart_s": restart(daemon), "restarted_bytes": resting_bytes(daemon) - empty}
            rounds.append({**loaded, **restarted, **daemon.peak_memory()})
        namespaces = daemon.call("GET", "/api/v1/resources/kv/namespaces")["namespaces"]
        if (stored := sum(namespace["keys"] for namespace in namespaces)) != keys:
            raise daemon.failure(f"{stored} of {keys} keys were recovered")
        return rounds


def cells(rounds: list[Json]) -> list[str]:
    sizes = [max(each[state] for each in rounds) for state in ("loaded_bytes", "restarted_bytes")]
    return [
        f"{rounds[0]['rate']:,}",
        " / ".join(f"{size / 2**20:,.0f}" for size in sizes),
        " / ".join(f"{size / rounds[0]['keys'] - KEY_BYTES - VALUE_BYTES:,.0f}" for size in sizes),
        median_range([each["restart_s"] for each in rounds]),
        memory_cell(rounds),
    ]


BENCHMARK = Benchmark(
    "keys",
    {name: f"{keys:,} keys{' with a TTL' if ttl else ''}" for name, (keys, ttl) in SCENARIOS.items()},
    ("puts/s in batches of 256", "memory, MiB", "overhead per key, bytes", "restart after SIGKILL, s", "peak MiB"),
    cells,
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=1.0, rounds=2).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
