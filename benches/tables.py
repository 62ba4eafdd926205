#!/usr/bin/env python3
"""Generates the tables in README.md and docs/internals/PERFORMANCE.md from benches/results."""

import argparse

from compare import comparison
from features import archive, compressed, contracts, jobs, libraries, pool, security
from load import aged, steady
from scale import offline, partitions, shards, steps

from replication import cluster, failover

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a table is out of date; write nothing")
    check = parser.parse_args().check
    comparison.publish(check)
    failover.publish(check)
    for module in (partitions, offline, aged, steady, contracts, security, archive, compressed, pool, jobs, cluster):
        module.BENCHMARK.publish(check)
    for module in (shards, steps, libraries):
        module.BENCHMARK.publish(check)
