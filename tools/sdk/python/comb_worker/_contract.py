"""What an effect asks of its contract, and the terms that the daemon returns."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._errors import ConfigurationError, check_flag, check_seconds
from ._messages import Json, ResultId, seconds_between


@dataclass(frozen=True)
class Requirements:
    timeout: float
    grace: float | None
    source: str | None
    ordered: bool | None
    repeatable: bool
    fields: Mapping[str, Any]
    update: bool
    handoff: bool

    def __post_init__(self) -> None:
        check_seconds("timeout", self.timeout, 0.001)
        if self.grace is not None:
            check_seconds("grace", self.grace, 0)
        check_flag("ordered", self.ordered)
        check_flag("repeatable", self.repeatable)
        check_flag("handoff", self.handoff)
        check_flag("update_contract", self.update)
        try:
            json.dumps(dict(self.fields), allow_nan=False)
        except (TypeError, ValueError) as error:
            raise ConfigurationError(f"contract is not JSON: {error}; convert it") from None

    def declaration(self) -> Json:
        fields = {
            "timeoutMs": round(self.timeout * 1000),
            "graceMs": None if self.grace is None else round(self.grace * 1000),
            "source": self.source or None,
            "ordered": None if self.ordered is None else bool(self.ordered),
            "repeatable": bool(self.repeatable),
            "handoff": bool(self.handoff),
            "update": bool(self.update),
            "contract": dict(self.fields),
        }
        return {name: value for name, value in fields.items() if value is not None}


class Terms:
    """The contract in force, and the effect's settings under it."""

    def __init__(self, requirements: Requirements, granted: Json) -> None:
        self.timeout, self.source = requirements.timeout, requirements.source
        self.contract: Json = granted["contract"]
        self.grace: float = granted["graceMs"] / 1000
        self.attempt_seconds: int = granted["attemptSeconds"]
        """The time from an attempt to `callBefore` that this worker needs, whatever becomes of the contract."""
        self.may_reconcile: bool = granted["mayReconcile"]
        self._unusable = re.compile(granted["unusableResultPattern"], re.IGNORECASE | re.ASCII)

    def evidence(self, result: object) -> Json:
        """The fields that record a result. Raises ValueError for a value that the ledger would reject."""
        if isinstance(result, bool) or not isinstance(result, ResultId):
            raise ValueError(f"the result has the type {type(result).__name__}; return the provider's id as a string")
        text, limit = str(result), self.contract["privacy"]["maxValueBytes"]
        if not 0 < len(text.encode()) <= limit:
            raise ValueError(f"the result id must have 1 to {limit} bytes (privacy.maxValueBytes)")
        if self._unusable.search(text):
            raise ValueError("the result is a status, a missing value or a document; return only the provider's id")
        return {"resultId": text, "source": self.source}

    def reason(self, text: str) -> str:
        return text.encode()[: self.contract["privacy"]["maxValueBytes"]].decode(errors="ignore")

    def call_timeout(self, attempt: Json, elapsed: float) -> float | None:
        """How long a call may run so that it ends `grace` before `callBefore`. None if it is too late to start.

        `elapsed` counts from before the attempt was first sent. No time is compared between two hosts.
        """
        if "callBefore" not in attempt:
            return None
        remaining = seconds_between(attempt["openedAt"], attempt["callBefore"]) - self.grace - elapsed
        return min(remaining, self.timeout) if remaining > self.timeout / 2 else None
