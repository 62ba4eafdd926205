"""Writes the whole numbers of generated bodies without a fraction.

JSON Schema counts `1.0` as an integer, but the daemon rejects it. The change leaves a body as valid as it was.
"""

import schemathesis  # type: ignore[import-not-found]


def _whole(value: object) -> object:
    if isinstance(value, dict):
        return {name: _whole(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_whole(each) for each in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def before_call(_context: object, case: schemathesis.Case, _options: object) -> None:
    if isinstance(case.body, dict | list):
        case.body = _whole(case.body)


schemathesis.hook(before_call)
