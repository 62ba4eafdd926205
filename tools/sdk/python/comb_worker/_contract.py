"""Creates the contract of an effect, or checks the existing one."""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from ._errors import ConfigurationError, Rejected, check_seconds
from ._messages import Json
from ._subscription import Session
from ._transport import log, segment

DEFAULT_GRACE_SECONDS = 30
# What a missing field becomes when it is converted to text.
PLACEHOLDERS = ("", "none", "null", "undefined", "false")


def _merged(base: Mapping[str, Any], changes: Mapping[str, Any]) -> Json:
    merged = dict(base)
    for name, value in changes.items():
        nested = isinstance(value, Mapping) and isinstance(base.get(name), Mapping)
        merged[name] = _merged(base[name], value) if nested else value
    return merged


def _differences(stored: Any, wanted: Any, name: str = "") -> Iterator[str]:
    if isinstance(wanted, Mapping) and isinstance(stored, Mapping):
        for key, value in wanted.items():
            yield from _differences(stored.get(key), value, f"{name}.{key}".lstrip("."))
    # The daemon stores a duration such as "12h" as a number.
    elif stored != wanted and not (name.endswith("Seconds") and isinstance(wanted, str)):
        yield f"{name} is {stored!r}, not {wanted!r}"


@dataclass(frozen=True)
class Terms:
    """The contract in force, and the effect's settings under it."""

    contract: Json
    timeout: float
    grace: float
    source: str | None

    def evidence(self, result: object) -> Json:
        """The fields that record a result. Raises ValueError for a value that the ledger would reject."""
        if isinstance(result, bool) or not isinstance(result, str | int | UUID):
            raise ValueError(f"the result has the type {type(result).__name__}; return the provider's id as a string")
        text, limit = str(result), self.contract["privacy"]["maxValueBytes"]
        if not 0 < len(text.encode()) <= limit:
            raise ValueError(f"the result id must have 1 to {limit} bytes (privacy.maxValueBytes)")
        if text.strip().strip('"').lower() in PLACEHOLDERS:
            raise ValueError(f"the result {text!r} stands for a missing value; return the provider's id")
        if text.lstrip().startswith(("{", "[")):
            try:
                json.loads(text)
            except ValueError:
                pass
            else:
                raise ValueError("the result is a JSON document; return only the provider's id")
        return {"resultId": text, "source": self.source}

    def reason(self, text: str) -> str:
        return text.encode()[: self.contract["privacy"]["maxValueBytes"]].decode(errors="ignore")

    def call_timeout(self, attempt: Json, elapsed: float) -> float | None:
        """How long a call may run so that it ends `grace` before `callBefore`. None if it is too late to start.

        `elapsed` counts from before the attempt was first sent. No time is compared between two hosts.
        """
        if "callBefore" not in attempt:
            return None
        window = datetime.fromisoformat(attempt["callBefore"]) - datetime.fromisoformat(attempt["openedAt"])
        # An operation keeps the contract version that it started under, whose window may be shorter.
        scale = min(1, window.total_seconds() / (self.timeout + self.grace))
        remaining = window.total_seconds() - self.grace * scale - elapsed
        return min(remaining, self.timeout) if remaining > self.timeout * scale / 2 else None


@dataclass(frozen=True)
class Requirements:
    """What an effect needs from its contract."""

    timeout: float
    grace: float | None
    source: str | None
    ordered: bool
    repeatable: bool
    fields: Mapping[str, Any]
    update: bool

    def __post_init__(self) -> None:
        check_seconds("timeout", self.timeout, 0.001)
        if self.grace is not None:
            check_seconds("grace", self.grace, 0)

    def _explicit(self) -> Json:
        fields: Json = {}
        if self.ordered:
            fields["indeterminate"] = {"order": "block"}
        if self.repeatable:
            fields["attempt"] = "optional"
        return _merged(fields, json.loads(json.dumps(dict(self.fields))))

    async def establish(self, session: Session, queue: str, group: str, name: str) -> Terms:
        path = f"/api/v1/contracts/{segment(queue)}/{segment(group)}"
        label = f"the contract of the group {group!r} in {queue!r}"
        grace = DEFAULT_GRACE_SECONDS if self.grace is None else self.grace
        try:
            stored = (await session.request("GET", path))["contract"]
        except Rejected as error:
            if error.status != 404:
                raise
            stored = None
        if stored is None or self.update:
            defaults = {
                "requiredEffect": name,
                "evidence": {"requireResultId": True},
                "indeterminate": {"order": "park"},
                "terminal": {"afterAttempts": 10},
            }
            # The extra second covers the round trip that records the attempt.
            derived: Json = {"attemptMaxSeconds": math.ceil(self.timeout + grace) + 1}
            if self.source:
                derived["evidence"] = {"source": self.source}
            wanted = _merged(_merged(stored or defaults, derived), self._explicit())
            try:
                stored = (await session.request("PUT", path, wanted))["contract"]
            except Rejected as error:
                remedy = f"; have an administrator PUT {path} with {json.dumps(wanted)}" if error.status == 403 else ""
                raise ConfigurationError(f"cannot store {label}: {error}{remedy}") from error

        problems = list(_differences(stored, self._explicit()))
        if self.source and stored["evidence"]["source"] not in ("", self.source):
            problems.append(f"evidence.source is {stored['evidence']['source']!r}, not {self.source!r}")
        spare = stored["attemptMaxSeconds"] - self.timeout
        if not self.repeatable and (spare <= 0 or spare < (self.grace or 0)):
            problems.append(f"attemptMaxSeconds is {stored['attemptMaxSeconds']}, less than timeout plus grace")
        if problems:
            raise ConfigurationError(
                f"{label} does not match the effect: {'; '.join(problems)}. "
                "Change the effect's options, or pass update_contract=True"
            )
        if not self.repeatable and spare < grace:
            log.warning("%s leaves a grace of only %g s; raise attemptMaxSeconds, or set grace", label, spare)
        return Terms(stored, self.timeout, min(grace, spare), self.source)
