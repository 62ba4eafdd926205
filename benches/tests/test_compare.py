"""Tests of how the comparison schedules, times and resumes its measurements, with a simulated peer."""

import tempfile
import unittest
from pathlib import Path

from compare.compare import Run, parse, schedule
from compare.peers import Comb, Peer, Rabbit, sample
from harness import BenchmarkError, Json

from tests.test_reports import BUILD


class Simulated(Peer):
    """Stores 10,000 messages per second, and drains 25,000."""

    name = "simulated"

    def start(self) -> None:
        pass

    def is_ready(self) -> bool:
        return True

    def version(self) -> str:
        return "1"

    def produce(self, connections: int, batch: int, seconds: float) -> Json:
        return sample(round(10_000 * seconds), seconds, 1, 2)

    def consume(self, connections: int, batch: int, seconds: float) -> Json:
        messages = min(self.stored, round(25_000 * seconds))
        return sample(messages, messages / 25_000, 1, 2)


class Failing(Simulated):
    def produce(self, connections: int, batch: int, seconds: float) -> Json:
        if connections == 1:
            raise BenchmarkError("failed")
        return super().produce(connections, batch, seconds)


class Runs(unittest.TestCase):
    def setUp(self) -> None:
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory()), "lines")

    def open(self, *words: str, **build: str) -> Run:
        return Run(self.path, BUILD | build, parse(words))

    def test_a_drain_lasts_its_whole_round_and_excludes_refills(self) -> None:
        drain = Simulated(self.path.parent, parse([])).drain(16, 100, 10)
        self.assertTrue(10 <= drain["measured_s"] <= 10.1, drain)
        self.assertAlmostEqual(drain["messages_per_s"], 25_000, delta=25)

    def test_a_run_continues_after_a_failure_a_torn_line_and_midnight(self) -> None:
        shapes = ["push-1x1", "push-1x64"]
        self.open().complete(0, Failing, shapes)
        self.path.write_text(self.path.read_text() + '{"run": "20')
        self.open(date="2026-01-02").complete(0, Simulated, shapes)
        self.assertEqual([line["shape"] for line in self.open().lines], ["push-1x64", "push-1x1"])

    def test_a_run_never_mixes_builds_or_lengths(self) -> None:
        self.open().complete(0, Simulated, ["push-1x1"])
        for run in (
            self.open(combd_sha256="2"),
            self.open(commit="d"),
            self.open("--seconds=20"),
            self.open("--fresh"),
        ):
            self.assertEqual(run.lines, [])

    def test_peers_take_turns_in_alternating_order(self) -> None:
        order = [peer for _, peer, _ in schedule(parse(["--rounds=2"]), [Rabbit, Comb])]
        self.assertEqual(order, [Rabbit, Comb] * 2 + [Comb, Rabbit] * 2)

    def test_short_rounds_are_not_published(self) -> None:
        with self.assertRaises(SystemExit):
            parse(["--seconds=9"])
