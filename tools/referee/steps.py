"""What a history is made of: requests, and references to what earlier answers held.

Names that begin with `~` belong to the history: every play of it replaces the mark with a word of its own, so that
histories never meet on a broker.
"""

import json
from dataclasses import dataclass, field

MARK = "~"


@dataclass(frozen=True)
class Delivered:
    """A field of a message that a pop delivered: the `pick`th, counted around when there are fewer."""

    step: int
    pick: int
    field: str

    def __str__(self):
        return f"{self.field} of message {self.pick} of {self.step}"


@dataclass(frozen=True)
class Each:
    """An acknowledgement for every message that a pop delivered. `says` holds what it has beside the ids."""

    step: int
    says: tuple

    def __str__(self):
        return f"each message of {self.step} {dict(self.says)}"


@dataclass(frozen=True)
class Lease:
    """The lease id of a pop."""

    step: int

    def __str__(self):
        return f"lease of {self.step}"


@dataclass(frozen=True)
class Moment:
    """When a request was about to be sent."""

    step: int

    def __str__(self):
        return f"time of {self.step}"


@dataclass(frozen=True)
class Version:
    """A version that a response showed for a key: the latest if `age` is 0, the one before it if 1."""

    key: str
    age: int

    def __str__(self):
        return "previous version" if self.age else "latest version"


@dataclass(frozen=True)
class Raw:
    """JSON as it is written, because how a number or a string is spelled matters."""

    text: str

    def __str__(self):
        return self.text if len(self.text) < 60 else f"{self.text[:40]}... ({len(self.text)} characters)"


@dataclass(frozen=True)
class Request:
    """One request. `route` is its name in the list of explained differences."""

    route: str
    method: str
    path: tuple
    query: dict = field(default_factory=dict)
    body: object = None
    # The answer of a later request depends on whether so many seconds have passed since this one.
    edge_seconds: int = 0
    # Without this step the rest would differ for a reason that is known, so it is never left out.
    stays: bool = False

    def __str__(self):
        path = "/".join(part if isinstance(part, str) else f"<{part}>" for part in self.path)
        query = "&".join(f"{name}={value}" for name, value in self.query.items())
        body = "" if self.body is None else " " + shown(self.body)
        return f"{self.method} /{path}{'?' if query else ''}{query}{body}"


@dataclass(frozen=True)
class Pause:
    """Time passes."""

    seconds: float

    def __str__(self):
        return f"{self.seconds} seconds pass"


@dataclass(frozen=True)
class Fired:
    """Waits until a timer is no longer pending."""

    queue: str
    key: str
    stays = True

    def __str__(self):
        return f"timer {self.key!r} fires"


@dataclass(frozen=True)
class History:
    """Steps with their numbers, and the queues that they touch. It stays a history when steps are left out."""

    queues: tuple
    steps: tuple

    def only(self, numbers):
        """The same history with these steps and those before them that have to stay."""
        kept = [(number, step) for number, step in self.steps
                if number in numbers or getattr(step, "stays", False) and number < max(numbers, default=0)]
        return History(self.queues, tuple(kept))

    def numbers(self):
        return [number for number, _ in self.steps]


def shown(value):
    """A body for people, with its references in words."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name}: {shown(item)}" for name, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(shown(item) for item in value) + "]"
    if isinstance(value, (Delivered, Each, Lease, Moment, Version)):
        return f"<{value}>"
    return str(value) if isinstance(value, Raw) else json.dumps(value, ensure_ascii=False)
