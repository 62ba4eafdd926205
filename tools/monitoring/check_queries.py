"""Checks that every dashboard and alert query finds data in a real Prometheus. Run it through check.sh."""

import json
import math
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from string import Template
from typing import Any

HERE = Path(__file__).resolve().parent
TIMEOUT_SECONDS = 90
SELECTOR = re.compile(r"\b(?:queen_\w+|up\b)(?:\{[^}]*\})?")
# The demonstration traffic must activate these.
EXPECTED_ALERTS = {"CombDeadLetters"}


class Prometheus:
    def __init__(self, address: str) -> None:
        self.address = address
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(self, path: str, **parameters: str) -> dict[str, Any]:
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with self.opener.open(url, timeout=10) as response:
            return dict(json.load(response)["data"])

    def problems(self, query: str, label_text: str) -> Iterator[str]:
        """A query must return a number, with the labels that `label_text` has in double braces."""
        try:
            result = self.get("query", query=query)["result"]
        except OSError as error:
            yield f"{query}: {error}"
            return
        labels = set(re.findall(r"\{\{ *(?:\$labels\.)?(\w+) *\}\}", label_text))
        if not any(math.isfinite(float(row["value"][1])) and labels <= set(row["metric"]) for row in result):
            yield f"{query}: no data with the labels {sorted(labels)}"


def dashboard_queries(instance: str) -> Iterator[tuple[str, str]]:
    dashboard = json.loads((HERE / "dashboard.json").read_text())
    values = {"__rate_interval": "1m"}
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = variable["query"].removeprefix("label_values(").removesuffix(")").rsplit(", ", 1)
            yield Template(selector).substitute(values), "{{" + label + "}}"
            values[variable["name"]] = variable.get("allValue", instance)
    for outer in dashboard["panels"]:
        for panel in [outer, *outer.get("panels", [])]:
            for target in panel.get("targets", []):
                yield Template(target["expr"]).substitute(values), target["legendFormat"]


def rule_problems(prometheus: Prometheus, rule: dict[str, Any]) -> Iterator[str]:
    name = rule["name"]
    if rule["health"] != "ok":
        yield f"{name}: {rule.get('lastError', 'not evaluated')}"
    if name in EXPECTED_ALERTS and rule["state"] == "inactive":
        yield f"{name}: not activated by the demonstration traffic"
    if f"alertname: {name}\n" not in (HERE / "alerts_test.yml").read_text():
        yield f"{name}: no test"
    page, anchor = rule["annotations"]["runbook"].split("#")
    headings = re.findall(r"^#+ (.*)", (HERE.parents[1] / page).read_text(), re.MULTILINE)
    if anchor not in [heading.lower().replace(" ", "-") for heading in headings]:
        yield f"{name}: {page} has no section {anchor}"
    # A silent alert returns nothing, and so does a misspelled one. Its selectors must match.
    labelled, _, threshold = rule["query"].partition("group_left")
    for selector in SELECTOR.findall(labelled) or [rule["query"]]:
        # A problem has the labels of its queue only while it exists.
        is_absent = selector.startswith("queen_problems") and name not in EXPECTED_ALERTS
        yield from prometheus.problems(selector, "" if is_absent else rule["annotations"]["summary"])
    # The right side of a many-to-one match adds no labels to the alert.
    for selector in SELECTOR.findall(threshold):
        yield from prometheus.problems(selector, "")


def check(prometheus: Prometheus, instance: str) -> list[str]:
    try:
        rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    except OSError as error:
        return [f"Prometheus is not ready: {error}"]
    queries = list(dashboard_queries(instance))
    problems = [f"{name}: not loaded" for name in EXPECTED_ALERTS - {rule["name"] for rule in rules}]
    problems += [problem for rule in rules for problem in rule_problems(prometheus, rule)]
    problems += [problem for query in queries for problem in prometheus.problems(*query)]
    if not problems:
        print(f"{len(rules)} alerts and {len(queries)} dashboard queries find data")
    return problems


@contextmanager
def running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def main(url: str, leader_url: str, combctl: str, port: str, scratch: str) -> None:
    instance, prometheus = url.removeprefix("http://"), Prometheus(f"127.0.0.1:{port}")
    targets = [instance, leader_url.removeprefix("http://")]
    job = {"job_name": "comb", "metrics_path": "/metrics/prometheus", "static_configs": [{"targets": targets}]}
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(HERE / "alerts.yml")],
        "scrape_configs": [job],
    }
    Path(scratch, "prometheus.yml").write_text(json.dumps(config))
    flags = [f"--config.file={scratch}/prometheus.yml", f"--storage.tsdb.path={scratch}/tsdb", "--log.level=warn"]
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with (
        running("prometheus", f"--web.listen-address={prometheus.address}", *flags),
        running(combctl, "--url", url, "demo"),
    ):
        while problems := check(prometheus, instance):
            if time.monotonic() > deadline:
                sys.exit("\n".join(problems))
            time.sleep(2)


if __name__ == "__main__":
    main(*sys.argv[1:])
