"""Runs the cluster fault test, combfault, and publishes the time until writes resume. A violation fails the run.

Needs combctl beside combd, ip, nft and unshare, and root or unprivileged user namespaces.
"""

import argparse
import json
import math
import subprocess
import sys
from pathlib import Path

from harness import (
    PAGE,
    RESULTS,
    Json,
    add_build_arguments,
    caption,
    flags,
    markdown,
    positive,
    provenance,
    update_block,
)

PATH = RESULTS / "failover.json"
FAULTS = {
    "kill": "SIGKILL",
    "pause": "SIGSTOP",
    "isolate": "full partition",
    "drop-incoming": "one-way: incoming packets dropped",
    "block-inbound": "one-way: peers cannot connect to it",
    "block-outbound": "one-way: it cannot connect to peers",
    "wipe": "SIGKILL and a wiped disk",
}


def row(title: str, failovers: list[Json]) -> list[str]:
    times = sorted(failover["seconds"] for failover in failovers)
    ranks = (math.ceil(len(times) * percent / 100) for percent in (50, 99, 100))
    return [title, str(len(times)), *(f"{times[rank - 1]:.2f}" for rank in ranks)]


def table(results: Json) -> str:
    report = results["report"]
    failovers = report["failovers"]
    kinds = {title: [one for one in failovers if one["fault"] == name] for name, title in FAULTS.items()}
    rows = [row(title, some) for title, some in {**kinds, "**all**": failovers}.items() if some]
    others = report.get("storage_faults", [])
    repair = max((one.get("repair_bytes", 0) for one in others), default=0)
    storage = (
        f"\nIt included {len(others)} faults of the storage, with the data on tmpfs. Repairing a bit in a segment of "
        f"1 MiB fetched at most {repair / 2**20:.2f} MiB."
    )
    settings = flags({"failovers": len(failovers) + len(others), "nodes": report["nodes"], "seed": report["seed"]})
    return (
        f"{markdown(['fault of the leader', 'failovers', 'p50, s', 'p99, s', 'maximum, s'], rows)}\n\n"
        f"The run found no violation in {report['messages']:,} confirmed messages, {report['effects']:,} effects and "
        f"{report['lock_grants']:,} lock grants. Times that it also killed all nodes: {report['full_restarts']}."
        f"{storage if others else ''}\n\n"
        f"`benches/run.py failover {' '.join(settings)}`. {caption(results['build'])}"
    )


def publish(check: bool = False) -> None:
    absent = "No results are recorded. Run `benches/run.py failover`."
    content = table(json.loads(PATH.read_text())) if PATH.exists() else absent
    update_block(PAGE, "failover", content, check)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--failovers", type=positive(int), default=200, help="number of faults (%(default)s)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--combfault", type=Path, metavar="FILE", help="the test program, if it is not in --bin")
    parser.add_argument("--out", type=Path, metavar="FILE", help="save a trial here instead of publishing the results")
    add_build_arguments(parser)
    options = parser.parse_args()
    program = options.combfault or options.bin / "combfault"
    if not program.is_file():
        sys.exit(f"{program} does not exist; run `cargo build --profile dist --workspace` or pass --combfault")
    build = provenance(options, published=options.out is None)
    settings = {name: getattr(options, name) for name in ("bin", "data", "failovers", "nodes", "seed")}
    ended = subprocess.run([program.absolute(), *flags(settings)], stdout=subprocess.PIPE, check=False)
    if ended.returncode:
        sys.exit("the fault test failed; no results were saved")
    results = {"build": build, "report": json.loads(ended.stdout)}
    (options.out or PATH).write_text(json.dumps(results, indent=1) + "\n")
    if options.out is None:
        publish()
    print(table(results))


if __name__ == "__main__":
    main()
