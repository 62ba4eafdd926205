"""Tests of how measurements become published figures. Run with `python3 -m unittest discover benches`."""

import json
import re
import tempfile
import unittest
from pathlib import Path

from builds.instructions import increases
from builds.size import crates, instruction_lines
from compare.comparison import Comparison
from harness import Json, paired_cells, resume, update_block
from scale.stalls import Sample, window

BUILD = {"commit": "abc1234", "combd_sha256": "1", "date": "2026-01-01", "hardware": "2 cores"}


def line(peer: str, shape: str, **values: object) -> Json:
    common = {"run": "a", "round": 0, "build": BUILD, "conditions": {"version": "1"}}
    return {**common, "peer": peer, "shape": shape, "messages_per_s": 100, "p50_ms": 1, "p99_ms": 5, **values}


class Reports(unittest.TestCase):
    def scratch_file(self, content: str) -> Path:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        path = Path(directory.name, "file")
        path.write_text(content)
        return path

    def test_a_comparison_rejects_mixed_runs(self) -> None:
        with self.assertRaisesRegex(SystemExit, "one run"):
            Comparison([line("comb", "push-1x1"), line("redis streams", "push-1x1", run="b")])

    def test_absent_peers_are_shown_as_absent(self) -> None:
        comparison = Comparison([line("comb", "push-1x64")])
        self.assertIn("| 100; 1.0 / 5.0 | absent |", comparison.table())
        self.assertIn("Absent from this run: queen on PostgreSQL,", comparison.headline())

    def test_the_headline_names_the_best_queue(self) -> None:
        rates = {"comb": 100, "redis streams": 101, "nats jetstream": 99, "postgresql table": 200, "HTTP alone": 900}
        lines = [line(peer, "push-1x1", messages_per_s=rate) for peer, rate in rates.items()]
        self.assertIn("| 100/s | 200/s, postgresql table | 0.50 (0.50–0.50) |", Comparison(lines).headline())

    def test_the_best_queue_has_the_highest_rate_even_if_another_has_a_lower_ratio(self) -> None:
        rates = {"comb": (100, 200, 300), "redis streams": (50, 190, 200), "valkey streams": (99, 180, 150)}
        lines = [line(peer, "push-1x1", round=n, messages_per_s=rates[peer][n]) for peer in rates for n in range(3)]
        self.assertIn("| 200/s | 190/s, redis streams | 1.50 (1.05–2.00) |", Comparison(lines).headline())

    def test_the_headline_ratio_pairs_rounds(self) -> None:
        rates = {"comb": (10, 20, 30), "redis streams": (11, 19, 31)}
        lines = [line(peer, "push-1x1", round=n, messages_per_s=rates[peer][n]) for peer in rates for n in range(3)]
        self.assertIn("| 20/s | 19/s, redis streams | 0.97 (0.91–1.05) |", Comparison(lines).headline())

    def test_an_instruction_count_may_rise_by_five_percent(self) -> None:
        counts = {"lower": 900, "tolerated": 1050, "risen": 1051}
        self.assertEqual(increases(dict.fromkeys(counts, 1000), counts), ["risen"])

    def test_the_size_of_a_build_counts_distinct_crates_and_only_instructions(self) -> None:
        self.assertEqual(crates("syn v2.0.1\nsyn v3.0.0\nsyn v2.0.1 (*)\n\n"), 2)
        module = b"define void @f() {\nstart:\n  ; a comment\n  invoke void @g()\n      to label %end\n  ret void\n}\n"
        self.assertEqual(instruction_lines(module.splitlines()), 2)

    def test_ratios_are_formed_within_rounds(self) -> None:
        rest = {"p99_ms": 1, "resident_mib": 1, "anonymous_mib": 1}
        rates = ((100, 10), (200, 180), (50, 40))
        rounds = [{"baseline": {"rate": base}, "measured": {"rate": rate, **rest}} for base, rate in rates]
        self.assertEqual(paired_cells(rounds)[2:4], ["0.80 (0.10–0.90)", "0.10"])

    def test_peer_ratios_pair_rounds_and_equivalent_loads(self) -> None:
        lines = [line("comb", "drain-1x16-combined", round=number, messages_per_s=300) for number in (0, 1, 2)]
        lines += [line("redis streams", "drain-1x16", round=1, messages_per_s=600), line("redis streams", "drain-1x16")]
        self.assertEqual(Comparison(lines).ratios("redis streams", "drain-1x16-combined"), [3, 0.5])

    def test_the_chart_shows_medians_to_scale(self) -> None:
        lines = [line("comb", "drain-1x16-combined", round=at, messages_per_s=at) for at in (10, 50, 400)]
        svg = Comparison([*lines, line("redis streams", "drain-1x16")]).svg()
        self.assertEqual(re.findall(r'width="([\d.]+)" height="14"', svg), ["25.0", "50.0"])

    def test_quiet_time_does_not_dilute_a_stall(self) -> None:
        samples = [Sample(0, due, 0.5 if due == 500 else 0.001) for due in range(1000)]
        self.assertEqual(window(samples, 499, 501), {"pushes": 3, "p99_ms": 500, "max_ms": 500})

    def test_results_of_another_binary_are_discarded(self) -> None:
        fresh = {"build": BUILD, "settings": {}, "scenarios": {}}
        path = self.scratch_file(json.dumps({**fresh, "scenarios": {"old": {}}}))
        self.assertIn("old", resume(path, fresh)["scenarios"])
        self.assertEqual(resume(path, {**fresh, "build": {**BUILD, "combd_sha256": "2"}})["scenarios"], {})

    def test_an_edited_figure_fails_the_check(self) -> None:
        text = "a\n<!-- x: generated by benches/tables.py -->\n999\n<!-- x: end -->\nb"
        page = self.scratch_file(text)
        with self.assertRaisesRegex(SystemExit, "differs"):
            update_block(page, "x", "100", check=True)
        update_block(page, "x", "100")
        self.assertEqual(page.read_text(), text.replace("999", "100"))
