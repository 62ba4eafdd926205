#!/usr/bin/env python3
"""Generates the tables in README.md and docs/PERFORMANCE.md from benches/results."""

import argparse

import backlog
import catchup
import comparison
import console
import contracts
import growth
import security
import stalls
import sustained

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a table is out of date; write nothing")
    check = parser.parse_args().check
    comparison.publish(check)
    for module in (backlog, stalls, catchup, growth, console, sustained, contracts, security):
        module.BENCHMARK.publish(check)
