#!/usr/bin/env python3
"""Generates the tables in README.md, docs/PERFORMANCE.md and docs/CLUSTER.md from benches/results."""

import argparse

import archive
import backlog
import catchup
import cluster
import comparison
import compressed
import console
import contracts
import failover
import growth
import keys
import libraries
import partitions
import pool
import security
import stalls
import state
import steady
import sustained
import tiering
import timers

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a table is out of date; write nothing")
    check = parser.parse_args().check
    comparison.publish(check)
    failover.publish(check)
    queues = (backlog, partitions, stalls, catchup, growth, sustained, steady, contracts, security)
    for module in (*queues, console, state, timers, pool, libraries, keys, cluster, archive, compressed, tiering):
        module.BENCHMARK.publish(check)
