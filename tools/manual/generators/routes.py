"""ROUTES.md, a page for each group of routes, and ERRORS.md, from the OpenAPI document."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from .markdown import ROOT, Page, anchor, sentence

SOURCE = "src/server/http/routing/openapi/openapi.json"
Json = dict[str, Any]
# File, title, OpenAPI tags, and a pattern for the path. A route goes to the first page that matches it.
GROUPS = [
    ("queue", "Push, pop and ack", "queue", ""),
    ("dead-letters", "Dead letters", "admin", "dlq|dead-letter"),
    ("groups", "Consumer groups", "admin", "consumer-groups|subscriptions"),
    ("messages", "Stored messages", "admin", "/messages"),
    ("policies", "Policies", "admin", "/policies"),
    ("admin", "Queues and the daemon", "admin", ""),
    ("contracts", "Contracts", "evidence", "/contracts"),
    ("operations", "Operations and their steps", "evidence", ""),
    ("timers", "Timers and schedules", "timers schedules", ""),
    ("kv", "Keys and locks", "kv locks", ""),
    ("streams", "Streams", "streams", ""),
    ("ephemeral", "Ephemeral queues", "ephemeral", ""),
    ("monitoring", "Health, metrics and traces", "monitoring meta", ""),
    ("cluster", "Clusters and shards", "cluster shards", ""),
    ("console", "Identity and the console", "auth console", ""),
]


@dataclass(frozen=True)
class Route:
    method: str
    path: str
    operation: Json

    @property
    def title(self) -> str:
        return f"{self.method.upper()} {self.path}"

    @property
    def group(self) -> str:
        for name, _, tags, pattern in GROUPS:
            if self.operation["tags"][0] in tags.split() and re.search(pattern, self.path):
                return name
        raise SystemExit(f"{self.title} has a new tag; add it to GROUPS in {__file__}")


def name_of(reference: Json) -> str:
    return str(reference["$ref"]).rpartition("/")[2]


def bounds(schema: Json) -> str:
    """The limits of a value, except those that only restate the range of an unsigned integer."""
    least, most = schema.get("minimum"), schema.get("maximum")
    limits = [f"at least {least}"] if least else []
    if most is not None and most not in (2**16 - 1, 2**32 - 1, 2**63 - 1, 2**64 - 1):
        limits.append(f"at most {most}")
    for key, unit in (("maxLength", "characters"), ("maxItems", "items"), ("maxProperties", "entries")):
        if key in schema:
            limits.append(f"at most {schema[key]} {unit}")
    return f" ({', '.join(limits)})" if limits else ""


class Types:
    """Describes each named type once, on the first page that uses it."""

    def __init__(self, document: Json) -> None:
        self._schemas = document["components"]["schemas"]
        self._uses = Counter(re.findall(r"#/components/schemas/(\w+)", json.dumps(document)))
        self._homes = {"ErrorResponse": "ERRORS.md"}
        self._pending: list[str] = []

    def name(self, page: Page, schema: Json | bool) -> str:
        """A short phrase for a schema, with links to the types that it uses."""
        if isinstance(schema, bool):
            return "any JSON"
        if "$ref" in schema:
            name = name_of(schema)
            if name not in self._homes:
                self._homes[name] = page.path
                self._pending.append(name)
            return page.link(name, f"{self._homes[name]}#{anchor(name)}")
        if "anyOf" in schema:
            return " or ".join(dict.fromkeys(self.name(page, choice) for choice in schema["anyOf"]))
        if "enum" in schema or "const" in schema:
            values = schema.get("enum") or [schema["const"]]
            return ", ".join(f"`{value if isinstance(value, str) else json.dumps(value)}`" for value in values)
        kinds = schema.get("type", "any JSON")
        phrases = []
        for kind in [kinds] if isinstance(kinds, str) else kinds:
            inner = schema.get({"array": "items", "object": "additionalProperties"}.get(kind, ""))
            if isinstance(inner, dict) and "properties" not in schema:
                kind = f"{'array' if kind == 'array' else 'map'} of {self.name(page, inner)}"
            phrases.append(kind)
        return " or ".join(phrases) + bounds(schema)

    def _rows(self, page: Page, schema: Json, prefix: str = "") -> Iterator[list[str]]:
        required = schema.get("required", [])
        for key, field in sorted(schema.get("properties", {}).items(), key=lambda item: item[0] not in required):
            field = field if isinstance(field, dict) else {}
            kind = self.name(page, field) + ("" if key in required else "; optional")
            yield [f"`{prefix}{key}`", kind, page.prose(field.get("description", ""))]
            yield from self._rows(page, field, f"{prefix}{key}.")
        if isinstance(schema.get("items"), dict):
            yield from self._rows(page, schema["items"], f"{prefix.removesuffix('.')}[].")

    def describe(self, page: Page, schema: Json) -> None:
        page.add(*map(page.prose, schema.get("description", "").split("\n\n")))
        choices = schema.get("anyOf", [])
        if any("description" in choice or "properties" in choice for choice in choices):
            for number, choice in enumerate(choices, 1):
                page.add(f"**Form {number}**")
                self.describe(page, choice)
        elif choices or "properties" not in schema:
            page.add(f"Type: {self.name(page, schema)}.")
        page.table(["field", "type", "meaning"], self._rows(page, schema))

    def body(self, page: Page, label: str, schema: Json) -> None:
        """Describes a request or response in place, unless its type is used elsewhere too."""
        if "$ref" in schema and self._uses[name_of(schema)] == 1:
            page.add(label)
            self.describe(page, self._schemas[name_of(schema)])
        else:
            page.add(f"{label} Type: {self.name(page, schema)}.")

    def append_pending(self, page: Page) -> None:
        if self._pending:
            page.add("## Types")
        while self._pending:
            name = self._pending.pop(0)
            page.add(f"### {name}")
            self.describe(page, self._schemas[name])


def describe(page: Page, route: Route, types: Types) -> None:
    operation = route.operation
    # Outside a code span, mdBook would take a final `{name}` for the attributes of the heading.
    page.add(f"## `{route.title}`", *map(page.prose, operation["description"].split("\n\n")))
    rows = []
    for it in operation["parameters"]:
        place = it["in"] + ("; required" if it["required"] and it["in"] != "path" else "")
        rows.append([f"`{it['name']}`", place, types.name(page, it["schema"]), page.prose(it.get("description", ""))])
    page.table(["parameter", "in", "type", "meaning"], rows)
    for content in operation.get("requestBody", {}).get("content", {}).values():
        label = "**Request body.**" if operation["requestBody"].get("required") else "**Optional request body.**"
        types.body(page, label, content.get("schema", {}))
        if "example" in content:
            page.add(f"```json\n{json.dumps(content['example'], ensure_ascii=False)}\n```")
    for status, response in operation["responses"].items():
        if "$ref" not in response:
            label = f"**Response {status}.** {page.prose(response['description'])}"
            contents = response.get("content", {})
            if other := [f"`{media}`" for media in contents if media != "application/json"]:
                label += f" Media type: {', '.join(other)}."
            schema = contents.get("application/json", {}).get("schema")
            if schema is None:
                page.add(label)
            else:
                types.body(page, label, schema)
    shared = [status for status, response in operation["responses"].items() if "$ref" in response]
    page.add(f"{page.link('Errors', 'ERRORS.md')}: {', '.join(shared)}.")


def errors(document: Json, routes: list[Route], types: Types) -> Page:
    page = Page("ERRORS.md", "Errors", SOURCE)
    body = types.name(page, {"$ref": "ErrorResponse"})
    page.add(f"A {page.link('route', 'ROUTES.md')} reports a failure with one of these statuses and an {body}.")
    responses = (item for route in routes for item in route.operation["responses"].items())
    for status, name in sorted({(status, name_of(response)) for status, response in responses if "$ref" in response}):
        title = re.sub(r"(?<=.)([A-Z])", r" \1", name).capitalize()
        page.add(f"## {status} {title}")
        page.add(*map(page.prose, document["components"]["responses"][name]["description"].split("\n\n")))
    page.add("## ErrorResponse")
    types.describe(page, document["components"]["schemas"]["ErrorResponse"])
    types.append_pending(page)
    return page


def pages() -> Iterator[Page]:
    document = json.loads((ROOT / SOURCE).read_text())
    routes = [Route(method, path, it) for path, item in document["paths"].items() for method, it in item.items()]
    types = Types(document)
    index = Page("ROUTES.md", "Routes", SOURCE)
    index.add(
        "These are all routes of the HTTP API. A daemon serves the same text as an OpenAPI document at"
        f" `/openapi.json`. {index.link('The HTTP API', '../PROTOCOL.md')} has examples, and"
        f" {index.link('Errors', 'ERRORS.md')} explains the statuses.",
    )
    index.add("## Conventions", *map(index.prose, document["info"]["description"].split("\n\n")))
    for name, title, _, _ in GROUPS:
        page = Page(f"routes/{name}.md", title, SOURCE)
        members = [route for route in routes if route.group == name]
        index.add(f"## {title}")
        for listing in (index, page):
            rows = [
                [
                    listing.link(f"`{route.title}`", f"{page.path}#{anchor(route.title)}"),
                    listing.prose(sentence(route.operation["summary"])),
                    route.operation["x-comb-level"],
                    route.operation["x-comb-scope"],
                ]
                for route in members
            ]
            listing.table(["route", "purpose", "access level", "scope rule"], rows)
        for route in members:
            describe(page, route, types)
        types.append_pending(page)
        yield page
    yield index
    yield errors(document, routes, types)
