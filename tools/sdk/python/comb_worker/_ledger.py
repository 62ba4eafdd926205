"""Builds operation steps in the form that the daemon supports."""

import asyncio
import uuid
from urllib.parse import urlencode

from ._errors import Rejected
from ._messages import Json
from ._subscription import Options, Session

UPGRADE = "needs a daemon of version 0.3.0 or later, and in a cluster all members; upgrade, or do without it"


def owner_step(operation: Json, name: str, **fields: object) -> Json:
    step = {"operationId": operation["id"], "ownerToken": operation["ownerToken"], "fence": operation["fence"]}
    return {"step": name, **step, **fields}


class Ledger:
    """The operations of one consumer group."""

    def __init__(self, session: Session, options: Options, commits: bool) -> None:
        self._session, self._names = session, {"queue": options.queue, "group": options.group}
        self.commits = commits
        """The effect has a `confirmed` step."""
        self.is_current = False
        """The daemon has the steps that were added in 0.3.0."""
        self.lookup_id = uuid.uuid4().hex

    async def page(self, **query: str) -> Json:
        return dict(await self._session.request("GET", f"/api/v1/operations?{urlencode(self._names | query)}"))

    async def detect(self) -> None:
        try:
            # An older daemon names the parameter in a warning.
            self.is_current = not (await self.page(awaiting="recheck", limit="1")).get("warnings")
        except Rejected as error:
            if error.code != "cluster_upgrade_pending":
                raise

    async def follow_upgrade(self) -> None:
        while True:
            await asyncio.sleep(10)
            if not self.is_current:
                await self.detect()

    async def may_reconcile(self, owner: str) -> bool:
        if not self._session.transport.has_token:
            return True
        me = await self._session.request("GET", "/auth/me")
        return bool(me["reconcile"] and (me["standalone"] or owner in ("", me["subject"], *me["owners"])))

    def lookup_step(self, operation: Json, seconds: int, attempt_seconds: int) -> Json:
        """Claims the lookup for `seconds`, and extends the latest attempt's window to `attempt_seconds`."""
        step = {"operationId": operation["id"], "step": "lookup", "lookupId": self.lookup_id, "seconds": seconds}
        return self.marked(step | {"attemptSeconds": attempt_seconds})

    def marked(self, step: Json) -> Json:
        """Makes the operation wait for the `confirmed` step, whatever its contract says."""
        return step | {"requireLocalCommit": True} if self.commits else step
