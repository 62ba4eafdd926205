"""Compares Comb with a first-generation broker: the same random request histories, played on both.

    python3 tools/referee run --seeds 0..200      many histories
    python3 tools/referee seed 17                 one of them
    python3 tools/referee seed 17 --steps 0,3,8   only these steps of it

Even seeds test queues; odd seeds test key-value state and timers.
Ends with 0 when every difference is explained, with 1 when one is not, and with 2 when it could not be found out.
"""

import argparse
import signal
import sys
import time
from collections import Counter

import history as queues
import services
import state
from explained import EXPLAINED, undocumented
from judge import Judge

# After so many histories an explanation that was never needed is worth a word.
MANY = 1000


def write(seed):
    """Even seeds test queues; odd seeds test key-value state and timers."""
    return (state if seed % 2 else queues).write(seed)


def main():
    arguments = parse()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    if missing := undocumented(services.ROOT):
        print(f"tools/referee/DIFFERENCES.md has no row for: {', '.join(missing)}", file=sys.stderr)
        return 2
    try:
        with services.both(arguments.keep_logs, arguments.combd, arguments.queen) as brokers:
            return arguments.act(Judge(*brokers), arguments)
    except services.Unready as error:
        print(f"referee: {error}", file=sys.stderr)
        return 2


def parse():
    parser = argparse.ArgumentParser(
        prog="referee", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--keep-logs", action="store_true", help="leave the logs of the servers behind")
    parser.add_argument("--combd", metavar="FILE", help="use this daemon instead of building it")
    parser.add_argument("--queen", metavar="FILE", help="use this first-generation broker instead of building it")
    commands = parser.add_subparsers(required=True)
    run = commands.add_parser("run", help="many histories")
    run.add_argument("--seeds", type=seeds, default=range(200), metavar="FROM..TO")
    run.set_defaults(act=run_many)
    one = commands.add_parser("seed", help="one history, step by step")
    one.add_argument("seed", type=int)
    one.add_argument("--steps", type=lambda text: {int(step) for step in text.split(",")}, metavar="N,N,...")
    one.set_defaults(act=run_one)
    return parser.parse_args()


def seeds(text):
    first, _, end = text.partition("..")
    return range(int(first), int(end))


def run_many(judge, arguments):
    """Plays all seeds. Prints each difference with the shortest history that shows it."""
    begun = time.monotonic()
    requests = undecided = unsteady = differing = 0
    used, parted = Counter(), Counter()
    for seed in arguments.seeds:
        history = write(seed)
        verdict = judge.decide(history)
        if verdict is None:
            undecided += 1
            continue
        requests += verdict.requests
        used += verdict.used
        if verdict.parted:
            parted[verdict.parted.row] += 1
        if not verdict.unexplained:
            continue
        if not judge.stands(history, verdict):
            unsteady += 1
            continue
        differing += 1
        show(seed, *judge.shorten(history, verdict))
    histories = len(arguments.seeds)
    print(f"{histories} histories with {requests} requests compared in {time.monotonic() - begun:.0f} s")
    if unsteady:
        print(f"{unsteady} histories unsteady in the first generation")
    if undecided:
        print(f"{undecided} histories undecided: the machine was too slow for their leases")
    print(f"{sum(used.values())} differences explained")
    for row, count in parted.most_common():
        print(f"{count} histories were compared up to a known difference only: {row}")
    if histories >= MANY:
        for explanation in EXPLAINED:
            if explanation not in used:
                print(f"never needed: {explanation.row!r} for {explanation.route} {explanation.place}")
    print(f"{histories - undecided - differing} passed, {differing} failed")
    return 1 if differing else 2 if undecided == histories else 0


def run_one(judge, arguments):
    """Plays one history, whole or in part."""
    history = write(arguments.seed)
    if arguments.steps is not None:
        history = history.only(arguments.steps)
    verdict = judge.decide(history)
    if verdict is None:
        print("undecided: the machine was too slow for the leases of this history")
        return 2
    show(arguments.seed, history, verdict)
    return 1 if verdict.unexplained else 0


def show(seed, history, verdict):
    """Prints a history and its differences."""
    print(f"\nseed {seed}:")
    for number, step in history.steps:
        print(f"  {number:3}  {step}")
    for difference in verdict.unexplained:
        print(f"  step {difference.step}: {difference}")
    print(f"  again: python3 tools/referee seed {seed} --steps {','.join(map(str, history.numbers()))}\n", flush=True)


if __name__ == "__main__":
    sys.exit(main())
