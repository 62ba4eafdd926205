#!/usr/bin/env python3
"""What a message costs the disk: bytes written, by whom, and bytes kept.

Usage: cost.py [--seconds 5] [--rest 20] [--data DIR]

Pushes messages of 256 bytes by the hundred over 16 connections, and one by one over 64, each into an empty directory, and lets the daemon
rest for a while, so that it can pack what it kept. Prints a Markdown table of bytes per message. The kernel counts what each thread wrote:
the storage thread's are group commits, those of maintenance are files that are prepared, indexes and checkpoints. Nobody reads the
messages, so all are live. The device's own count has everything of this machine in it. Needs `cargo build --profile dist --workspace`.
"""

import argparse, json, os, re, tempfile, time
from pathlib import Path
from harness import RELEASE
from peers import Comb

LOADS = {"push 100, 16 connections": (16, 100), "push 1, 64 connections": (64, 1)}


class Watched(Comb):
    log_filter = "info"

    def written(self):
        """Bytes so far, by who wrote them."""
        threads = {}
        for thread in Path(f"/proc/{self.processes[0].pid}/task").iterdir():
            name = (thread / "comm").read_text().strip()
            threads[name] = threads.get(name, 0) + int(re.search(r"^write_bytes: (\d+)", (thread / "io").read_text(), re.M)[1])
        sizes = {"seg": 0, "wal": 0, "idx": 0}
        for path in (self.home / "data").rglob("*.*"):
            sizes[path.suffix[1:]] = sizes.get(path.suffix[1:], 0) + path.stat().st_size
        disk = os.stat(self.home).st_dev
        number = [str(os.major(disk)), str(os.minor(disk))]
        device = next((int(line.split()[9]) * 512 for line in open("/proc/diskstats") if line.split()[:2] == number), 0)
        maintenance = threads["maintenance"]
        return {"commits": sum(threads.values()) - maintenance, "prepared": maintenance - sizes["idx"], "index": sizes["idx"], "device": device}

    def moved(self):
        """Bytes of messages that were packed; they are in the commits too."""
        log = (self.home / "log").read_text()
        return sum(int(number) for number in re.findall(r"compacted a segment.*?\bmoved=(\d+)", log))

    def kept(self):
        found = json.loads(self.output(RELEASE / "combctl", "--data", self.home / "data", "--json", "inspect"))
        total = lambda key: sum(segment[key] for segment in found["segments"])
        sizes = sum(path.stat().st_size for path in (self.home / "data" / "segments").glob("*.seg"))
        return {"useful": total("usefulBytes"), "live": total("live") / total("messages"), "files": sizes}


def settle(server):
    """Waits until the daemon has prepared what it prepares at a start."""
    before = None
    while before != (before := server.written()["prepared"]):
        time.sleep(1)
    return server.written()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--rest", type=float, default=20.0)
    parser.add_argument("--data", help="where the directories are made; the disk to measure")
    arguments = parser.parse_args()
    print("| load | messages | group commits | of it packed anew | zero-filling and checkpoints | indexes | device | useful bytes kept | live |")
    print("|---|" + "---:|" * 8)
    for load, (connections, batch) in LOADS.items():
        with tempfile.TemporaryDirectory(prefix="cost-", dir=arguments.data) as home, Watched(home, arguments) as server:
            before = settle(server)
            run = server.run("push", "--connections", connections, "--batch", batch, "--partitions", connections, "--seconds", arguments.seconds)
            time.sleep(arguments.rest)
            after, kept, messages = server.written(), server.kept(), run["messages"]
            each = {key: (after[key] - before[key]) / messages for key in after}
            cells = [each["commits"], server.moved() / messages, each["prepared"], each["index"], each["device"], kept["useful"] / messages]
            print(f"| {load} | {messages:,} | {' | '.join(f'{value:,.0f}' for value in cells)} | {kept['live']:.2f} |", flush=True)


if __name__ == "__main__":
    main()
