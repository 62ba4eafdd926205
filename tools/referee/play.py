"""Plays a history against one broker and writes down its answers, with symbols in place of what brokers make up.

An id becomes the place where it was first seen, a time becomes "a time". Two brokers that did the same things then
gave the same answers.
"""

import datetime
import http.client
import itertools
import json
import re
import time
import urllib.parse
from dataclasses import dataclass

from steps import MARK, Delivered, Each, Fired, Lease, Moment, Pause, Raw, Version

UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+Z|(\.\d+)?\+00:00)")
ID_KEYS = {"id", "partitionId", "queueId", "workerId"}

# What a reference becomes when the pop that it names delivered nothing.
NOTHING = {"transactionId": f"{MARK}nothing", "leaseId": "01890a5d-ac96-774b-bcce-000000000000"}

# How far a request has to stay away from the moment on which its answer depends.
MARGIN_SECONDS = 0.1

FIRING_SECONDS = 45

# A key-value version that neither broker reaches.
NO_VERSION = 2**53 - 1

_scopes = itertools.count(1)


class Lost(Exception):
    """A broker did not answer."""


class Undecided(Exception):
    """A request came so close to the end of a lease that either answer would be right."""


@dataclass
class Answer:
    """What a broker said. `body` is None where there was none."""

    status: int
    body: object


def fraction(text):
    """A number that is not whole, as it was written: 1.0 is not 1."""
    return f"number {text}"


class Player:
    """One history on one broker."""

    def __init__(self, broker):
        self.broker = broker
        self.nothing = {**NOTHING, "partitionId": broker.no_partition}
        self.connection = http.client.HTTPConnection(urllib.parse.urlsplit(broker.address).netloc, timeout=60)
        self.scope = f"h{next(_scopes)}x-"
        self.raw = {}
        self.symbols = {}
        self.edges = []
        self.moments = {}
        self.versions = {}

    def play(self, history):
        """Answers by number of the step."""
        answers = {}
        try:
            for number, step in history.steps:
                if isinstance(step, Pause):
                    time.sleep(step.seconds)
                elif isinstance(step, Fired):
                    self.await_firing(step)
                else:
                    answers[number] = self.exchange(number, step)
            return answers
        finally:
            self.tidy_up(history.queues)

    def await_firing(self, timer):
        path = f"/api/v1/timers/{self.fill(timer.queue)}/{urllib.parse.quote(timer.key)}"
        deadline = time.monotonic() + FIRING_SECONDS
        while time.monotonic() < deadline:
            self.connection.request("GET", path)
            if not json.load(self.connection.getresponse())["found"]:
                return
            time.sleep(0.02)
        raise Lost(f"{self.broker.name} did not fire {path} within {FIRING_SECONDS} seconds")

    def tidy_up(self, queues):
        """Nothing of a history stays behind, so its answers never grow with the number of histories."""
        self.connection.close()
        for queue in queues:
            path = urllib.parse.quote(self.fill(queue), safe="")
            self.connection.request("DELETE", f"/api/v1/resources/queues/{path}")
            self.connection.getresponse().read()
        self.connection.close()

    def exchange(self, number, request):
        path = "/".join(urllib.parse.quote(self.fill(segment), safe="") for segment in request.path)
        query = urllib.parse.urlencode({name: self.fill(value) for name, value in request.query.items()})
        body = None if request.body is None else self.write(request.body).encode()
        headers = {} if body is None else {"Content-Type": "application/json"}
        self.moments[number] = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        begun = time.monotonic()
        try:
            self.connection.request(request.method, f"/{path}{'?' if query else ''}{query}", body, headers)
            response = self.connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Lost(f"{self.broker.name} did not answer ({error!r}): {request}") from error
        if response.status >= 400:
            # The first generation closes the connection after some errors and does not say so.
            self.connection.close()
        ended = time.monotonic()
        if any(begun < late + MARGIN_SECONDS and ended > early - MARGIN_SECONDS for early, late in self.edges):
            raise Undecided
        if request.edge_seconds:
            self.edges.append((begun + request.edge_seconds, ended + request.edge_seconds))
        return Answer(response.status, self.read(number, text) if text else None)

    # Requests

    def fill(self, value):
        """A word of a path or of a query."""
        return str(self.look_up(value)).replace(MARK, self.scope)

    def write(self, value):
        """JSON of a body. References become what they stand for, raw JSON stays as it is written."""
        if isinstance(value, Raw):
            return value.text
        if isinstance(value, dict):
            return "{" + ",".join(f"{json.dumps(name)}:{self.write(item)}" for name, item in value.items()) + "}"
        if isinstance(value, list):
            items = [item for entry in value for item in (self.each(entry) if isinstance(entry, Each) else [entry])]
            return "[" + ",".join(self.write(item) for item in items) + "]"
        value = self.look_up(value)
        return json.dumps(value.replace(MARK, self.scope) if isinstance(value, str) else value)

    def each(self, every):
        ids = ("transactionId", "partitionId")
        return [{**{name: message[name] for name in ids}, **dict(every.says)} for message in self.delivered(every.step)]

    def look_up(self, value):
        if isinstance(value, Delivered):
            messages = self.delivered(value.step)
            return messages[value.pick % len(messages)][value.field] if messages else self.nothing[value.field]
        if isinstance(value, Version):
            seen = self.versions.get(value.key, [])
            return seen[-1 - value.age] if value.age < len(seen) else NO_VERSION
        if isinstance(value, Moment):
            return self.moments.get(value.step, "1970-01-01T00:00:00Z")
        if isinstance(value, Lease):
            messages = self.delivered(value.step)
            return messages[0]["leaseId"] or NOTHING["leaseId"] if messages else NOTHING["leaseId"]
        return value

    def delivered(self, step):
        return (self.raw.get(step) or {}).get("messages") or []

    # Answers

    def read(self, number, text):
        try:
            body = json.loads(text.replace(self.scope, MARK), parse_float=fraction)
        except ValueError:
            return text
        if isinstance(body, dict) and isinstance(body.get("messages"), list):
            # Which partition comes first is the broker's choice, the order inside of it is not.
            body["messages"].sort(key=lambda message: message["partition"])
            if "partitionsClaimed" in body and len({message["partition"] for message in body["messages"]}) != 1:
                # Neither does it matter which lease and partition an empty answer names.
                names = ["partition", "partitionId", "partitionsClaimed"]
                for name in names if body["messages"] else [*names, "leaseId"]:
                    del body[name]
        self.raw[number] = body
        return self.symbolic(body, f"{number}:", "")

    def symbolic(self, value, place, key):
        if key in ("data", "payload"):
            return json.dumps(value, ensure_ascii=False)
        if key == "version" and value:
            return self.symbols.setdefault((key, value), f"<{place}>")
        if isinstance(value, dict):
            if value.get("version") and value["version"] not in self.versions.setdefault(value.get("key"), []):
                self.versions[value.get("key")].append(value["version"])
            return {name: self.symbolic(value[name], f"{place}.{name}", name) for name in sorted(value)}
        if isinstance(value, list):
            if key == "partitions":
                value = sorted(value, key=lambda row: row.get("name") or row["partition"])
            return [self.symbolic(item, f"{place}[{index}]", key) for index, item in enumerate(value)]
        if key == "partition_id":
            # Only one generation says it, so it must not be where an id is first seen.
            return "<a partition>"
        if isinstance(value, str):
            if UUID.fullmatch(value):
                return self.symbols.setdefault(value, f"<{place}>")
            if key in ID_KEYS and value.isdecimal():
                # Numbers of queues and of partitions are told apart by where they stand.
                kind = "queue" if key == "queueId" or place.endswith(":.id") else "partition"
                return self.symbols.setdefault((kind, value), f"<{place}>")
            return TIME.sub("<time>", value)
        return value
