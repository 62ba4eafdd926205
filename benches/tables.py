#!/usr/bin/env python3
"""Generates the tables in README.md, docs/internals/PERFORMANCE.md and docs/CLUSTER.md from benches/results."""

import argparse

from compare import comparison
from features import archive, compressed, console, contracts, libraries, pool, security, state, tiering, timers
from load import aged, catchup, steady, sustained
from scale import backlog, growth, keys, partitions, stalls

from replication import cluster, failover

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a table is out of date; write nothing")
    check = parser.parse_args().check
    comparison.publish(check)
    failover.publish(check)
    queues = (backlog, partitions, stalls, catchup, growth, sustained, aged, steady, contracts, security)
    for module in (*queues, console, state, timers, pool, libraries, keys, cluster, archive, compressed, tiering):
        module.BENCHMARK.publish(check)
