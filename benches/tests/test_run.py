"""Tests of the entry point."""

import io
import unittest
from contextlib import redirect_stdout
from unittest.mock import patch

import run
from harness import RESULTS


class EntryPoint(unittest.TestCase):
    def test_every_published_result_has_a_listed_benchmark(self) -> None:
        listing = run.listing()
        for result in RESULTS.iterdir():
            self.assertRegex(listing, rf"\n  {result.stem} +\w")

    def test_every_benchmark_starts_and_receives_its_options(self) -> None:
        for name in run.benchmarks():
            with self.subTest(name), patch("sys.argv", ["run.py", name, "--help"]):
                with redirect_stdout(io.StringIO()) as output, self.assertRaises(SystemExit):
                    run.main()
                self.assertIn(f"usage: run.py {name} ", output.getvalue())
