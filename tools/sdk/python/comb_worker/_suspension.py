"""Suspends the confirmed or failed step of an operation if it keeps killing the process.

The daemon never gives up on a message that awaits such a step. The worker therefore fails a number of deliveries
after each crash without running the step. The operation's history holds the count, so all workers share it.
"""

import time

from ._messages import MAX_BACKOFF_SECONDS, Json, Message, ack_item
from ._subscription import Session
from ._transport import log

CRASHES = 3
# A worker that started during a suspension may have a fix, so it runs the step, unless that has crashed this often.
MAX_CRASHES = 6
# The history must have room for this many events after each of the crashes.
SKIPPED_DELIVERIES = 15
# The delay until the failures suffice for the review queue, which lets the partition continue.
QUICK_SECONDS = 0.25
REASON = "the {} step keeps killing its worker; fix it, or do its work and run `combctl operations {}`"


async def suspension(session: Session, message: Message, operation: Json, contract: Json, lease: int) -> Json | None:
    """The ack that takes the place of the step, if that is suspended."""
    has_failed = operation["state"] == "terminal_failure"
    if (failures := operation.get("failureStepFailures" if has_failed else "localCommitFailures", 0)) < CRASHES:
        return None
    history = (await session.request("GET", f"/api/v1/operations/{operation['id']}"))["history"]
    crashed = [row.get("reason") == "the lease expired" for row in history if row["event"] == "failed"][-failures:]
    if sum(crashed) < CRASHES or not any(crashed[-SKIPPED_DELIVERIES:]):
        return None
    budget, delay = contract["terminal"]["afterAttempts"], min(2 * lease, MAX_BACKOFF_SECONDS)
    suspended_for = delay * min(crashed[::-1].index(True), failures - budget)
    if sum(crashed) < MAX_CRASHES and time.monotonic() - session.started_at < suspended_for:
        return None
    reason = REASON.format("failed", "conclude") if has_failed else REASON.format("confirmed", "commit")
    log.error("operation %s: %s", operation["id"], reason)
    return ack_item(message, "failed", reason, QUICK_SECONDS if failures < budget else delay)
