"""The default retry delay of a worker, which takes precedence over that of its queue."""

from ._messages import Json

MAX_BACKOFF_SECONDS = 60


class _Default(int):
    """Tells the default from the same number that a program has chosen."""


DEFAULT_BACKOFF = _Default(1)


def overridden_option(options: Json) -> str | None:
    """The option of a queue that asks for other delays than the default does."""
    if backoff := options.get("retryBackoff"):
        delays = (backoff["initialMs"] / 1000, backoff["maxMs"] / 1000, backoff["multiplier"])
        return None if delays == (DEFAULT_BACKOFF, MAX_BACKOFF_SECONDS, 2) else "retryBackoff"
    return "retryDelay" if options.get("retryDelayEnforced") and options["retryDelay"] else None
