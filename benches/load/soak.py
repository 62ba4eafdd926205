"""Memory, latency and lost messages during an hour of load, with a SIGKILL in the middle.

Producers push by the hundred at a steady rate, consumers take leases and acknowledge, what was acknowledged expires, and each id is
looked for among those of the last time. The run has four quarters, each judged by itself; the daemon is killed early in the third and started again. Prints
memory and latency from push to delivery of each quarter as a Markdown table, then the last quarter divided by the second. Fails when a
message is missing, comes out of order, or is refused. What was not answered before the kill may come twice, and is counted.
Needs `cargo build --profile dist --workspace`.
"""

import argparse, statistics, tempfile, time
from concurrent.futures import ThreadPoolExecutor
from compare.peers import Comb

# What a kill may do to clients: they lose their connection, are told to come back, and get again what they could not acknowledge.
KILLED = ("connection_lost", "status_503", "duplicate")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--rate", type=float, default=100.0, help="pushes of a hundred messages per second")
    parser.add_argument("--data", help="where the directory is made; the disk to measure")
    arguments = parser.parse_args()
    quarter, rows, lost = arguments.seconds / 4, [], 0
    # Whatever is kept for a time has reached its size when the second quarter begins.
    kept = max(1, int(quarter / 3))
    options = {"leaseTime": 30, "retentionEnabled": True, "completedRetentionSeconds": kept, "retentionSeconds": 4 * kept, "dedupWindowSeconds": kept}
    words = ["pipeline", "--queue", "soak", "--partitions", 64, "--rate", arguments.rate, "--seconds", quarter]
    with tempfile.TemporaryDirectory(prefix="soak-", dir=arguments.data) as home, Comb(home, arguments) as server, ThreadPoolExecutor() as pool:
        server.call("POST", "/api/v1/configure", {"queue": "soak", "options": options})
        print("| quarter | memory, MB | p50 ms | p99 ms | messages | delivered again | lost |\n|---|---:|---:|---:|---:|---:|---:|", flush=True)
        for number in range(4):
            running = pool.submit(server.run, *words, allowed=("lost", *(KILLED if number == 2 else ())))
            began, kill, memory = time.monotonic(), number == 2, []
            while not running.done():
                time.sleep(min(1, quarter / 40))
                if kill and time.monotonic() - began > quarter / 10:
                    kill = False
                    server.kill()
                    server.start()
                    server.wait_ready(0.002)
                memory.append(server.resident_bytes() / 1e6)
            run = running.result()
            rows.append((statistics.median(memory), run["latency_us"]["p50"] / 1000, run["latency_us"]["p99"] / 1000))
            lost += run["errors"].get("lost", 0)
            counts = f"{run['stored']:,} | {run['errors'].get('duplicate', 0)} | {run['errors'].get('lost', 0)}"
            print(f"| {number + 1} | {' | '.join(f'{value:.1f}' for value in rows[-1])} | {counts} |", flush=True)
    print(f"| last / second | {' | '.join(f'{last / second:.2f}' for last, second in zip(rows[3], rows[1]))} | | | |")
    if lost:
        raise SystemExit(f"{lost} messages were answered as stored and never came")


if __name__ == "__main__":
    main()
