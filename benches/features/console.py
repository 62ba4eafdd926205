"""Page load times of the web console, and its cost in push throughput, with 1,000,000 partitions in 10,000 queues.

Needs combctl beside combd, Chromium, and `npm ci` in tools/console.

Chromium shares the cores and starts with an empty cache. The side with an open console starts its load later after a
restart, which favours it, so the daemon's CPU time is the better measure of the cost.
"""

import json
import statistics
import subprocess
import sys
import time

from harness import ROOT, Benchmark, BenchmarkError, Daemon, Json, interleave, median_range, running, scaled

CONSOLE = ROOT / "tools" / "console"
REFRESH_SECONDS = 10

PAGES = {
    "overview": ("overview", "/"),
    "queues": ("queues", "/queues"),
    "groups": ("consumer groups", "/consumers"),
    "dead-letters": ("dead letters", "/dlq"),
    "operations": ("operations", "/operations"),
    "operation": ("one operation", "/operations/{operation}"),
    "storage": ("storage", "/storage"),
    "queue": ("the largest queue", "/queues/shop.large?tab=partitions"),
    "group": ("its consumer group", "/consumers?queue=shop.large&group=workers"),
    "messages": ("its messages", "/messages?queue=shop.large"),
}


def cells(rounds: list[Json]) -> list[str]:
    if "ms" in rounds[0]:
        counted = max(sample["counted_ms"] for sample in rounds)
        return [f"{median_range([sample['ms'] for sample in rounds], 0)} ms", f"all counts within {counted:,} ms"]
    if "cpu" in rounds[0]:
        return [f"{rounds[0]['cpu']:.1%} of a core", "no other load"]
    ratios = [pair["open"]["rate"] / pair["closed"]["rate"] for pair in rounds]
    return [median_range(ratios), f"{statistics.median(pair['closed']['rate'] for pair in rounds):,.0f} msg/s closed"]


TITLES = {
    "push": "push throughput, console open / closed",
    "cpu": "daemon CPU with the console open",
    "first": "overview, first visit after a restart",
    **{name: title for name, (title, _) in PAGES.items()},
}
BENCHMARK = Benchmark("console", TITLES, ("median (range)", "note"), cells)


class Session:
    """A filled daemon and a browser."""

    def __init__(self, daemon: Daemon, browser: subprocess.Popen[str]) -> None:
        self.daemon, self.browser, self.options = daemon, browser, daemon.options
        self.url = f"http://127.0.0.1:{daemon.port}"
        self.first_visits: list[Json] = []

    def fill(self) -> None:
        """One queue has a tenth of the partitions, and a consumer group is behind in all of them."""
        daemon, queues, large = self.daemon, scaled(self.options, 10_000), scaled(self.options, 100_000)
        daemon.fill(large, large, queue="shop.large", payload=32)
        for first in range(0, queues, 50):
            names = [f"shop.q{number}" for number in range(first, min(first + 50, queues))]
            items = [{"queue": name, "partition": str(key), "payload": key} for name in names for key in range(90)]
            daemon.call("POST", "/api/v1/push", {"items": items})
        daemon.call("GET", "/api/v1/pop?namespace=shop&consumerGroup=workers&subscriptionMode=all&batch=1")
        daemon.pop("shop.large", "workers")
        demo = [self.options.bin / "combctl", "demo", "--url", self.url, "--seconds=0"]
        subprocess.run(demo, check=True, stdout=subprocess.DEVNULL)

    def show(self, path: str | None) -> Json:
        """Opens a page and leaves it open, or closes the console."""
        print("" if path is None else self.url + path, file=self.browser.stdin, flush=True)
        line = self.browser.stdout.readline() if self.browser.stdout else ""
        sample: Json = json.loads(line or '{"errors": "the browser exited"}')
        if errors := sample.pop("errors", None):
            raise BenchmarkError(f"{path}: {errors}")
        return sample

    def restart(self, console: bool) -> None:
        """The daemon keeps counting for a while after a console is closed, so each side needs a new process."""
        self.show(None)
        self.daemon.stop()
        self.daemon.start()
        self.daemon.settle()
        if console:
            self.first_visits.append(self.show("/"))

    def push(self, console: bool) -> Json:
        self.restart(console)
        return self.daemon.measure("push", {"seconds": self.options.seconds, "batch": 1, "connections": 64})

    def measure(self, name: str) -> list[Json]:
        if name == "push":
            return interleave(self.options.rounds, closed=lambda _: self.push(False), open=lambda _: self.push(True))
        if name == "first":
            while len(self.first_visits) < self.options.rounds:
                self.restart(console=True)
            return self.first_visits
        if name == "cpu":
            self.show("/")
            before = self.daemon.cpu_seconds()
            time.sleep(self.options.seconds)
            return [{"cpu": (self.daemon.cpu_seconds() - before) / self.options.seconds}]
        operation = self.daemon.call("GET", "/api/v1/operations?limit=1")["operations"][0]["id"]
        return [self.show(PAGES[name][1].format(operation=operation)) for _ in range(self.options.rounds)]


def main() -> None:
    options = BENCHMARK.parser(__doc__, seconds=REFRESH_SECONDS).parse_args()
    if not (CONSOLE / "node_modules").is_dir():
        sys.exit("the browser driver is not installed; run `npm ci` in tools/console")
    driver = ["node", str(CONSOLE / "tests" / "measure.js")]
    with (
        running(options) as daemon,
        subprocess.Popen(driver, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as browser,
    ):
        session = Session(daemon, browser)
        session.fill()
        BENCHMARK.run(options, session.measure)


if __name__ == "__main__":
    main()
