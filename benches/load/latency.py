"""Latency over offered load: single pushes over 64 connections, at one rate after the other.

Each round starts a daemon on an empty directory. Requests are due at fixed instants and count from then, so that a queue that builds up
shows. Writes a line per run into benches/results/latency.jsonl, and from them the picture in docs/internals/PERFORMANCE.md; `cargo test
-p combload` fails when the two differ. Build first with tools/packaging/build-combd.sh.
"""

import argparse, json, tempfile
from harness import RESULTS, ROOT
from compare.peers import Comb

LINES, PICTURE = RESULTS / "latency.jsonl", ROOT / "docs" / "images" / "latency.svg"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rates", type=lambda text: text.split(","), default=[str(rate * 5000) for rate in range(1, 13)])
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", help="where the directories are made; the disk to measure")
    arguments = parser.parse_args()
    runs = []
    for _ in range(arguments.rounds):
        with tempfile.TemporaryDirectory(prefix="latency-", dir=arguments.data) as home, Comb(home, arguments) as server:
            for rate in arguments.rates:
                single = ["--connections", 64, "--batch", 1, "--partitions", 64]
                runs.append(server.run("push", *single, "--rate", rate, "--seconds", arguments.seconds))
                print(json.dumps(runs[-1]), flush=True)
    LINES.write_text("".join(json.dumps(run) + "\n" for run in runs))
    server.output(server.bin / "combload", "plot", LINES, "--out", PICTURE)


if __name__ == "__main__":
    main()
