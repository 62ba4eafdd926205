"""PROBLEMS.md, from the table of problem codes."""

import json
import re

from .markdown import ROOT, Page, anchor

SOURCE = "src/storage/problems/codes.rs"
STRING = r'("(?:[^"\\]|\\.)*")'
CODE = re.compile(rf'((?: *///.*\n)*) *\w+ "(\w+)" (Critical|Warning|Info) "([\w-]+)"\s+{STRING}\s+{STRING};')


def page() -> Page:
    table = (ROOT / SOURCE).read_text()
    codes = CODE.findall(table)
    if len(codes) != len(re.findall(r'" (?:Critical|Warning|Info) "', table)):
        raise SystemExit(f"{SOURCE} has an entry that {__name__} cannot parse; keep each text on one line")
    headings = re.findall(r"^#+ (.*)", (ROOT / "docs/RUNBOOKS.md").read_text(), re.MULTILINE)
    titles = {anchor(heading): heading for heading in headings}
    page = Page("PROBLEMS.md", "Problems", SOURCE)
    page.add(
        "`combctl status`, the console, `GET /api/v1/problems` and the metric `queen_problems` report these codes."
        " The report adds the names and numbers of the case."
    )
    for level in ("Critical", "Warning", "Info"):
        rows = []
        for comment, code, severity, section, *literals in codes:
            if section not in titles:
                raise SystemExit(f"docs/RUNBOOKS.md lacks the section #{section}, which {code} names")
            if severity == level:
                cause, remedy = (page.prose(json.loads(literal)) for literal in literals)
                runbook = page.link(titles[section], f"../RUNBOOKS.md#{section}")
                rows.append([f"`{code}`", cause, remedy, page.prose(comment.replace("///", "")), runbook])
        page.add(f"## {level}")
        page.table(["code", "cause", "remedy", "notes", "runbook"], rows)
    return page
