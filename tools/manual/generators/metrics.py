"""METRICS.md, from the code that writes the Prometheus page.

A scrape would lack the families of clusters, archives and other features that the daemon does not use. So this module
reads the source, where each family is a name followed by its help text. It fails on a family that it cannot classify.
"""

import re
from collections.abc import Iterator

from .markdown import ROOT, Page

SOURCE = "src/server/http/routes/observe/metrics"
# Sections of the page, with the files that define their families.
SECTIONS = {
    "Problems": ["problems.rs"],
    "Consumer groups": ["groups.rs"],
    "Requests, queues and the log": ["prometheus.rs"],
    "Retries and backlog limits": ["../../../../../storage/meters/policies.rs"],
    "Memory": ["memory.rs"],
    "Background work": ["background.rs"],
    "Archive and tiering": ["archive.rs"],
    "Cluster": ["cluster.rs"],
    "Quotas": ["quotas.rs"],
    "Timers, keys, locks and streams": ["timers.rs", "tables.rs", "streams.rs"],
    "Ephemeral queues": ["ephemeral.rs"],
}
# The type and labels of families that are not written by a plain call. The first matching pattern applies.
INDIRECT = {
    r"problems": ("gauge", "code, severity, queue, group"),
    r"group_anomalies": ("counter", "queue, group, event"),
    r"group_(redeliveries|rejected_acks)": ("counter", "queue, group"),
    r"group_.*": ("gauge", "queue, group"),
    r"queue_messages": ("gauge", "queue, state"),
    r"queue_pop_lag_milliseconds": ("gauge", "queue, stat"),
    r"queue_(stored|unexpiring)_bytes": ("gauge", "queue"),
    r"queue_(\w+_messages|dead_letters)": ("counter", "queue"),
    r"quota_(used|limit)": ("gauge", "policy, quota"),
    r"table_(writes|rejections)": ("counter", "table"),
    r"table_.*": ("gauge", "table"),
    r"push_delay_seconds": ("counter", ""),
}
FAMILY = re.compile(r'"(queen_\w+)",\s*(?:"((?:[^"\\]|\\.)*)"|help\b)', re.DOTALL)
CALL = r"page\.(gauge|counter|histogram)(s?)\(\s*"


def kind_and_labels(name: str, before: str, after: str) -> tuple[str, str]:
    for pattern, known in INDIRECT.items():
        if re.fullmatch(f"queen_{pattern}", name):
            return known
    # The name is an argument of a call, or stands in an array that a loop passes to one.
    call = re.search(CALL + "$", before[-100:]) or re.search(CALL + "name,", after)
    if call is None and "fn counters(" in before:
        return "counter", ""
    label = re.search(r'\b(?:by|samples)\(\s*"(\w+)"', after.partition(";")[0])
    if call and not call[2]:
        return call[1], ""
    if call and label:
        return call[1], label[1]
    raise SystemExit(f"cannot find the type and labels of {name}; add it to INDIRECT in {__file__}")


def rows(page: Page, code: str) -> Iterator[list[str]]:
    families = list(FAMILY.finditer(code))
    if unparsed := set(re.findall(r'"(queen_\w+)"', code)) - {family[1] for family in families}:
        raise SystemExit(f"no help text follows {', '.join(sorted(unparsed))} in {SOURCE}")
    for family in families:
        before = code[: family.start()]
        kind, labels = kind_and_labels(family[1], before, code[family.end() :])
        text = family[2] or re.findall(r'let help = "(.*)";', before)[-1]
        name = family[1] + ("_total" if kind == "counter" else "")
        yield [f"`{name}`", kind, labels, page.prose(text.replace("\\\n", "").replace('\\"', '"'))]


def page() -> Page:
    sources = {path.resolve(): path.read_text().partition("#[cfg(test)]")[0] for path in (ROOT / SOURCE).glob("*.rs")}
    page = Page("METRICS.md", "Metrics", SOURCE)
    page.add(
        "`GET /metrics/prometheus` serves these families. A family is absent while it has no samples, or if its"
        " feature is off. On a shard, every sample also has the label `shard`."
        f" {page.link('Monitor Comb', '../MONITORING.md')} says what to alert on."
    )
    for title, names in SECTIONS.items():
        paths = [(ROOT / SOURCE / name).resolve() for name in names]
        code = "".join(sources.pop(path, "") or path.read_text() for path in paths)
        page.add(f"## {title}")
        page.table(["family", "type", "labels", "meaning"], sorted(rows(page, code)))
    for path, code in sources.items():
        if FAMILY.search(code):
            raise SystemExit(f"{path.name} defines metrics; add it to SECTIONS in {__file__}")
    return page
