#!/usr/bin/env python3
"""Generates the tables in README.md and docs/internals/PERFORMANCE.md from benches/results."""

import argparse

from builds import ceiling
from compare import comparison
from features import archive, compressed, contracts, libraries, security
from load import aged, steady
from scale import partitions, shards

from replication import cluster, failover

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a table is out of date; write nothing")
    check = parser.parse_args().check
    comparison.publish(check)
    failover.publish(check)
    libraries.publish_headline(check)
    for module in (libraries, ceiling, cluster, shards, partitions, aged, steady):
        module.BENCHMARK.publish(check)
    for module in (contracts, security, archive, compressed):
        module.BENCHMARK.publish(check)
