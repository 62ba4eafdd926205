"""Reads boolean options, which often arrive as text from the environment."""

from collections.abc import Callable

FALSE = ("", "0", "f", "false", "n", "no", "off", "none")


def flag(name: str, value: object, warn: Callable[[str], object]) -> bool:
    """Any text is true in Python, but "false" must not turn an option on."""
    if value is None or isinstance(value, int):
        return bool(value)
    is_set = value.strip().lower() not in FALSE if isinstance(value, str) else bool(value)
    warn(f"{name} has the type {type(value).__name__}, and is read as {is_set}; pass True or False")
    return is_set
