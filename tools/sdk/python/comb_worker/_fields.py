"""Merges and compares contract documents, treating values as the daemon stores them."""

import json
import re
from collections.abc import Iterator, Mapping
from fractions import Fraction
from typing import Any

from ._messages import Json

# Responses omit these fields while they have their default.
OMITTED: Json = {
    "schemaVersion": None,
    "localCommit": "none",
    "failureStep": "none",
    "postponement": {"maxSeconds": None},
    "retryWithinProviderWindow": False,
    "supportedSchemaVersions": None,
}
SETS = ("fingerprint.fields", "negativeAck.retryableReasons", "privacy.forbid")
UNITS = {
    "w|wks?|weeks?": Fraction(604800),
    "d|days?": Fraction(86400),
    "h|hrs?|hours?": Fraction(3600),
    "m|mins?|minutes?": Fraction(60),
    "s|secs?|seconds?": Fraction(1),
    "ms|msecs?|millis?|milliseconds?": Fraction(1, 10**3),
    "[uµ]s|[uµ]secs?|micros?|microseconds?": Fraction(1, 10**6),
    "ns|nsecs?|nanos?|nanoseconds?": Fraction(1, 10**9),
}
PART = r"(\d+(?:[.,]\d+)?)\s*([a-zµ]+),?\s*"


def merged(base: Mapping[str, Any], changes: Mapping[str, Any]) -> Json:
    result = dict(base)
    for name, value in changes.items():
        nested = isinstance(value, Mapping) and isinstance(base.get(name), Mapping)
        result[name] = merged(base[name], value) if nested else value
    return result


def _seconds(text: str) -> int | None:
    """The value of a duration such as "400d", "1h 30m" or "PT12H"."""
    text = text.strip().removeprefix("+")
    if iso := re.fullmatch(r"p([\dwd]*)(?:t(.+))?", text.lower()):
        text = "".join(iso.groups(""))
    if not re.fullmatch(f"(?:{PART})+", text):
        return None
    total = Fraction(0)
    for count, unit in re.findall(PART, text):
        if not (size := next((size for names, size in UNITS.items() if re.fullmatch(names, unit)), None)):
            return None
        total += Fraction(count.replace(",", ".")) * size
    return int(total) if total.denominator == 1 else None


def _normal(name: str, value: Any) -> Any:
    if name.endswith("Seconds") and isinstance(value, str) and (seconds := _seconds(value)) is not None:
        return seconds
    if name in SETS and isinstance(value, list):
        return sorted(set(map(json.dumps, value)))
    return value


def differences(stored: Any, wanted: Any, name: str = "") -> Iterator[str]:
    if isinstance(wanted, Mapping) and isinstance(stored, Mapping):
        for key, value in wanted.items():
            path = f"{name}.{key}".lstrip(".")
            yield from differences(stored[key], value, path) if key in stored else [f"{path} is not a contract field"]
    elif _normal(name, stored) != _normal(name, wanted) or isinstance(stored, bool) != isinstance(wanted, bool):
        yield f"{name} is {stored!r}, not {wanted!r}"
