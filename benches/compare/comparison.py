"""Renders one run of compare/compare.py as the comparison tables, their chart and the README's figures."""

import json
import statistics
from pathlib import Path

from harness import PAGE, RESULTS, ROOT, Json, caption, markdown, median_range, update_block

from compare import chart

RUN = RESULTS / "compare.jsonl"
CHART = ROOT / "docs" / "images" / "comparison.svg"
COMB, HTTP = "comb", "HTTP alone"
QUEUES = (
    "queen on PostgreSQL",
    "redis streams",
    "valkey streams",
    "nats jetstream",
    "rabbitmq quorum queue",
    "postgresql table",
)
TITLES = {
    "push-1x1": "single pushes, 1 connection",
    "push-1x8": "single pushes, 8 connections",
    "push-1x64": "single pushes, 64 connections",
    "push-1x256": "single pushes, 256 connections",
    "push-shared": "single pushes, 500 tasks on one client",
    "push-100x16": "push batches of 100",
    "push-100x16-binary": "push batches of 100, binary",
    "drain-100x16": "pop and ack batches of 100",
    "drain-10x16": "pop and ack batches of 10",
    "drain-1x16": "pop and ack single messages",
    "drain-10x16-combined": "ack and pop batches of 10, one request",
    "drain-1x16-combined": "ack and pop single messages, one request",
    "ack-1x16": "single acks",
    "pipeline": "end to end, batches of 100, 64 partitions",
    "pipeline-20k": "end to end at 20,000 messages/s",
    "fan-out": "end to end at 1,000 messages/s, 10,000 parked polls",
    "partitions-in": "push one message to each of 100,000 partitions",
    "partitions-out": "drain one message from each of 100,000 partitions",
    "restart": "restart after SIGKILL, at least 1,000,000 messages",
}
# The main loads. The README shows the first two, and the load with the lowest ratio.
HEADLINES = ("push-100x16", "drain-100x16", "push-shared", "push-1x64", "drain-1x16-combined")
CHARTED = (*HEADLINES, "push-1x1")
# The offered rate is fixed, so these have no ratio of rates.
PACED = ("pipeline-20k", "fan-out")


def usual_form(shape: str) -> str:
    """The shape that peers run in place of a form that only Comb has."""
    return shape.removesuffix("-binary").removesuffix("-combined")


class Comparison:
    """The measurements of exactly one run."""

    def __init__(self, lines: list[Json]) -> None:
        runs = {(line["run"], line["build"]["commit"]) for line in lines}
        if len(runs) != 1:
            raise SystemExit(f"expected one run of one commit, found {len(runs)}; run benches/run.py compare")
        self.lines = lines
        self.present = {line["peer"] for line in lines}

    @classmethod
    def read(cls, path: Path) -> "Comparison":
        return cls([json.loads(line) for line in path.read_text().splitlines()])

    def medians(self, peer: str, shape: str) -> dict[str, float]:
        """Empty if the peer did not run the shape."""
        lines = [line for line in self.lines if (line["peer"], line["shape"]) == (peer, shape)]
        keys = [key for key in ("messages_per_s", "p50_ms", "p99_ms", "seconds") if lines and key in lines[0]]
        return {key: statistics.median(line[key] for line in lines) for key in keys}

    def cell(self, peer: str, shape: str) -> str:
        figures = self.medians(peer, shape)
        if not figures:
            return "–" if peer in self.present else "absent"
        if "seconds" in figures:
            return f"{figures['seconds']:.2f} s"
        return f"{figures['messages_per_s']:,.0f}; {figures['p50_ms']:.1f} / {figures['p99_ms']:.1f}"

    def rate(self, peer: str, shape: str) -> str:
        return f"{self.medians(peer, shape)['messages_per_s']:,.0f}/s"

    def table(self) -> str:
        peers = (COMB, *self.present & {HTTP}, *QUEUES)
        shapes = [shape for shape in TITLES if any(line["shape"] == shape for line in self.lines)]
        rows = [[TITLES[shape], *(self.cell(peer, shape) for peer in peers)] for shape in shapes]
        legend = "Messages per second; p50 / p99 in ms. A dash means not measured."
        return f"{markdown(['load', *peers], rows)}\n\n{legend} {self.conditions()}"

    def conditions(self) -> str:
        first, rounds = self.lines[0], len({line["round"] for line in self.lines})
        lengths = sorted({line["length_s"] for line in self.lines if "length_s" in line})
        length = f" of {' or '.join(f'{seconds:g}' for seconds in lengths)} s" if lengths else ""
        versions = "; ".join(sorted({line["conditions"]["version"] for line in self.lines}))
        return f"Medians of {rounds} rounds{length}. {caption(first['build'])}\nVersions: {versions}."

    def by_round(self, peer: str, shape: str, key: str = "messages_per_s") -> dict[int, float]:
        wanted = (peer, shape if peer == COMB else usual_form(shape))
        lines = [line for line in self.lines if (line["peer"], line["shape"]) == wanted]
        return {line["round"]: line[key] for line in lines if line.get(key)}

    def ratios(self, peer: str, shape: str, key: str = "messages_per_s") -> list[float]:
        """Comb's figure over the peer's, by round."""
        ours, theirs = self.by_round(COMB, shape, key), self.by_round(peer, shape, key)
        return [ours[number] / theirs[number] for number in ours if number in theirs]

    def ratio_table(self) -> str:
        rows = []
        figures = [(shape, title, "messages_per_s") for shape, title in TITLES.items()]
        figures.append(("push-1x64", f"p99 of {TITLES['push-1x64']} (lower is better)", "p99_ms"))
        for shape, title, key in figures:
            ratios = [self.ratios(peer, shape, key) for peer in QUEUES]
            if any(ratios) and shape not in PACED:
                own = f"{self.medians(COMB, shape)[key]:.1f} ms" if key == "p99_ms" else self.rate(COMB, shape)
                rows.append([title, own, *(median_range(values) if values else "–" for values in ratios)])
        return f"{markdown(['load', 'Comb', *QUEUES], rows)}\n\n{self.conditions()}"

    def svg(self) -> str:
        panels: chart.Panels = {}
        for shape in CHARTED:
            rates = {peer: list(self.by_round(peer, shape).values()) for peer in (COMB, *QUEUES)}
            if rates[COMB]:
                panels[TITLES[shape]] = {peer: values for peer, values in rates.items() if values}
        return chart.draw(panels, COMB, "Messages per second. A bar is the median of the rounds, a line their range.")

    def headline(self) -> str:
        """The main rates and the worst one, each with the peer that has the highest rate."""
        rows, medians = {}, {}
        for shape in dict.fromkeys([*HEADLINES, *TITLES]):
            ratios = {peer: values for peer in QUEUES if (values := self.ratios(peer, shape))}
            if ratios and shape not in PACED:
                _, best = max((self.medians(peer, usual_form(shape))["messages_per_s"], peer) for peer in ratios)
                medians[shape] = statistics.median(ratios[best])
                theirs = f"{self.rate(best, usual_form(shape))}, {best}"
                rows[shape] = [TITLES[shape], self.rate(COMB, shape), theirs, median_range(ratios[best])]
        worst = min(medians, key=medians.__getitem__, default=None)
        shown = [row for shape, row in rows.items() if shape in HEADLINES[:2] or shape == worst]
        text = f"{markdown(['load', 'Comb', 'best peer', 'ratio (range)'], shown)}\n\n{caption(self.lines[0]['build'])}"
        for label, present in (("Compared with", True), ("Absent from this run", False)):
            if peers := [peer for peer in QUEUES if (peer in self.present) == present]:
                text += f"\n{label}: {', '.join(peers)}."
        return text


def publish(check: bool = False) -> None:
    comparison = Comparison.read(RUN)
    update_block(PAGE, "compare", comparison.ratio_table(), check)
    update_block(ROOT / "README.md", "headline", comparison.headline(), check)
    if not check:
        CHART.write_text(comparison.svg())
    elif CHART.read_text() != comparison.svg():
        raise SystemExit(f"{CHART.name} differs from benches/results; run benches/tables.py")
