"""Keeps an attempt's `callBefore` ahead of a thread that has exceeded its timeout.

The daemon accepts no `did_not_happen` before that time, so neither a worker nor an operator can allow a second call.
"""

import asyncio
import math
import time
from dataclasses import dataclass

from ._errors import Rejected, WindowLost
from ._ledger import Ledger
from ._messages import Json, seconds_between
from ._subscription import Session
from ._threads import Job

# An extension covers as much time as the call has taken so far, within these limits.
MIN_EXTENSION_SECONDS, MAX_EXTENSION_SECONDS = 6, 60


@dataclass(frozen=True)
class Window:
    """The time in which a handler may run."""

    timeout: float
    record: Json | None = None
    """The operation after its `attempt` step. A repeatable effect has none."""
    opened: float = 0
    """The monotonic time before that step was sent."""

    def _remaining(self, record: Json) -> float:
        attempt = record["attempt"]
        length = seconds_between(attempt["openedAt"], attempt.get("callBefore", attempt["openedAt"]))
        return self.opened + length - time.monotonic()

    def leaves(self, seconds: float) -> bool:
        """Whether the original `callBefore` is at least this far away."""
        return self.record is not None and self._remaining(self.record) >= seconds

    async def keep_open(self, session: Session, ledger: Ledger, job: Job, grace: float) -> None:
        """Returns when the thread has ended or the outcome is decided. Aborts the worker if the window runs out."""
        assert self.record
        record, pause = self.record, 0.2
        while True:
            has_ended = await job.ends_within(pause)
            if has_ended and (not job.error or self._remaining(record) >= grace):
                return
            age = time.monotonic() - self.opened
            extension = 0 if has_ended else min(max(MIN_EXTENSION_SECONDS, age), MAX_EXTENSION_SECONDS)
            step = ledger.lookup_step(record, 1, math.ceil(age + extension + grace))
            try:
                # A process that was suspended beyond the window still gets one try.
                async with asyncio.timeout(max(0.5, self._remaining(record) - grace / 2)):
                    (result,) = await session.steps([step])
            except (TimeoutError, Rejected) as error:
                result = {"error": str(error) or "the daemon does not respond"}
            if has_ended or (job.has_ended and not result.get("operation")):
                return
            if not result.get("operation"):
                session.abort(
                    WindowLost(
                        f"operation {record['id']}: the handler's thread is still running, and its time window cannot "
                        f"be extended: {result['error']}. End this process now, or the effect may happen twice"
                    )
                )
                return
            record = result["operation"]
            is_undecided = record["state"] in ("attempt_open", "effect_indeterminate")
            if not is_undecided or record["attempts"] != self.record["attempts"]:
                return
            # The step has no effect until the unknown outcome is recorded.
            pause = extension / 3 if self._remaining(record) > grace + extension / 2 else 0.1
