"""Reads the operations of a consumer group, and builds their steps."""

import contextlib
import uuid
from urllib.parse import urlencode

from ._errors import ConfigurationError, Rejected
from ._messages import Json, Message
from ._subscription import Options, Session
from ._transport import segment


def owner_step(operation: Json, name: str, **fields: object) -> Json:
    step = {"operationId": operation["id"], "ownerToken": operation["ownerToken"], "fence": operation["fence"]}
    return {"step": name, **step, **fields}


class Ledger:
    """The operations of one consumer group."""

    def __init__(self, session: Session, options: Options, commits: bool, concludes: bool) -> None:
        self._session, self._names = session, {"queue": options.queue, "group": options.group}
        self.commits = commits
        """The effect has a `confirmed` step."""
        self.concludes = concludes
        """The effect has a `failed` step."""
        self.lookup_id = uuid.uuid4().hex

    async def page(self, **query: str) -> Json:
        return dict(await self._session.request("GET", f"/api/v1/operations?{urlencode(self._names | query)}"))

    async def message(self, operation: Json) -> Message | None:
        """Reads a message of the operation without a lease. None if the daemon retains none."""
        record: Json = {}
        with contextlib.suppress(Rejected):  # it has expired
            record = await self._session.request("GET", f"/api/v1/operations/{operation['id']}")
        for link in record.get("messages", []):
            with contextlib.suppress(ConfigurationError, Rejected):
                path = f"/api/v1/messages/{link['partitionId']}/{segment(link['transactionId'])}"
                stored = await self._session.request("GET", path)
                if stored["id"] == link["messageId"]:  # a later message can have the same transaction id
                    stored |= {"consumerGroup": record["group"], "leaseId": "", "deliveryAttempt": 1}
                    return Message.parse_all({"messages": [stored | {"operation": record}]}, record["queue"])[0]
        return None

    def lookup_step(self, operation: Json, seconds: int, attempt_seconds: int) -> Json:
        """Claims the lookup for `seconds`, and extends the latest attempt's window to `attempt_seconds`."""
        step = {"operationId": operation["id"], "step": "lookup", "lookupId": self.lookup_id, "seconds": seconds}
        return self.marked(step | {"attemptSeconds": attempt_seconds})

    def marked(self, step: Json) -> Json:
        """Makes the operation wait for the `confirmed` and `failed` steps, whatever its contract says."""
        if self.commits and step["step"] not in ("deny", "postpone"):
            step = step | {"requireLocalCommit": True}
        if self.concludes and step["step"] in ("attempt", "deny", "postpone", "lookup"):
            step = step | {"requireFailureStep": True}
        return step
