"""The provider and the database of the shop with chained effects. No restore rolls them back."""

import random
import time
from collections import Counter

from aiohttp import web
from doubles import LOST_REQUEST, LOST_RESPONSE, Behaviour, Provider, disconnect

TIMEOUT, GRACE = 2, 2


def charge_of(order: str) -> str:
    """The provider knows an effect by its consumer group and its order."""
    return f"billing.{order}"


class Books(Provider):
    """Also notes each violation of the shop's rules when it happens."""

    def __init__(self) -> None:
        super().__init__()
        self.orders: list[str] = []
        self.cancelled: set[str] = set()
        self.reopened: set[str] = set()
        self.violations: list[str] = []
        self.callers: dict[str, int] = {}
        """The process id of the worker that last called for each effect."""
        self.searches = Counter[str]()
        """The number of lookups by key."""
        self.events: list[tuple[float, str]] = []

    def note(self, event: str) -> None:
        self.events.append((time.monotonic(), event))

    def become_unreliable(self, seed: int) -> None:
        rng = random.Random(seed)

        def draw() -> Behaviour:
            behaviour = rng.choices([Behaviour(), Behaviour(seconds=0.3), LOST_RESPONSE, LOST_REQUEST], [12, 3, 2, 1])
            return behaviour[0]._replace(lag=rng.choice([0, rng.uniform(0, GRACE), GRACE]))

        self.default = draw

    def skip_downtime(self, since: float) -> None:
        """Makes the time since `since` not count towards the lookup's lag, as if a restore were instantaneous."""
        downtime = time.monotonic() - since
        self.visible_at |= {result: at + downtime for result, at in self.visible_at.items() if at > since}

    def is_paid(self, order: str) -> bool:
        return charge_of(order) in self.database.paid

    async def handle(self, request: web.BaseRequest) -> web.Response:
        # On a busy machine, a request can arrive later than a provider may act on it.
        if time.time() > float(request.query["deadline"]):
            return disconnect(request)
        action, subject = request.url.parts[1:3]
        group, _, order = subject.partition(".")
        if action == "charge":
            self.callers[subject] = int(request.query["worker"])
            behaviour = self.script[subject].pop(0) if self.script[subject] else self.default()
            self.script[subject].insert(0, behaviour)
            self.note(f"  call {subject}: {behaviour.status}, effect {behaviour.charge_after is not None}")
            if behaviour.charge_after is not None:
                if subject in self.charged:
                    self.violations.append(f"{subject} has two effects")
                if group == "billing" and order in self.cancelled:
                    self.violations.append(f"the cancelled order {order} is charged")
        response = await super().handle(request)
        if action == "find":
            self.searches[subject] += 1
        elif action == "cancel" and response.status == 200:
            self.note(f"  cancel {subject}")
            if group == "billing":
                self.cancelled.add(order)
            if subject in self.charged:
                self.violations.append(f"the paid order {order} is cancelled")
        return response
