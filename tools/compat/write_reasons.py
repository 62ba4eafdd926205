"""Write tests/fixtures/reasons with a released combd: 80 dead letters with reasons of 8 KB, and a kill.

The older ones are in a checkpoint, the others only in cursor files. tests/api/messages/reasons.rs checks them.
"""

import argparse
import tempfile
from pathlib import Path

from daemon import running
from write_data import SMALL_FILES, ack_body, compress, pop, push


def reason(number: int) -> str:
    """Return the same text as `testkit::letters::reason`."""
    trace = '\n  at "café" in the order service (line 120)' * 175
    return f"failure {number}:{trace} cause {number % 3}."


def main() -> None:
    """Write the fixture."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("combd", type=Path, help="the released binary")
    parser.add_argument("target", type=Path, help="a new directory")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch)
        with running(arguments.combd, data, *SMALL_FILES, "--log-checkpoint-cursor-bytes=1048576") as daemon:
            for number in range(80):
                push(daemon, "jobs", "p", f"m{number}", number)
                failure = ack_body(pop(daemon, "jobs", "p"), "dlq") | {"error": reason(number)}
                daemon.call("POST", "/api/v1/ack", failure)
        compress(data, arguments.target)


if __name__ == "__main__":
    main()
