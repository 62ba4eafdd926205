"""Errors that the library raises, and exceptions with which a handler reports an outcome."""

import math
from datetime import timedelta
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._messages import Message, PushResult

MAX_SECONDS = 7 * 24 * 3600


class CombError(Exception):
    """Base class of the errors that the library raises."""

    results: "list[PushResult | None] | None" = None
    """After a push, the result of each message that is known to be stored, and None for each other."""
    _is_unsent = False
    """No connection was made, so the request had no effect."""


class ConfigurationError(CombError, ValueError):
    """An option is invalid, or does not match the contract, the token or the daemon's certificate or version."""


class Unavailable(CombError):
    """The daemon did not respond in time. The request may have been committed."""


class WindowLost(CombError):
    """A handler's thread is about to outlive its attempt's time window. Only the end of the process can stop it."""


class Rejected(CombError):
    """The daemon responded with an error. `code` is stable; the text is not."""

    _reason = ""
    """The most specific code of the response."""
    _never_fits = False
    """The request is larger than a whole backlog limit or quota."""
    _quota = ""
    """The name of the quota that is used up."""
    _is_used_up = False
    """Nothing is left of that quota, so a smaller request would fail too."""
    _policy = ""
    """The name of the policy that has this quota."""
    _redirection: dict[str, Any] | None = None
    """The body of a `wrong_shard` response."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(status, code, message)
        self.status, self.code, self.message = status, code, message

    def __str__(self) -> str:
        return f"{self.message} (HTTP {self.status} {self.code})"


class Failure(Exception):
    """A failure that ends in a negative ack."""

    def __init__(self, reason: str, retry_after: float | timedelta | None = None, permanent: bool = False) -> None:
        super().__init__(reason)
        check_flag("permanent", permanent)
        if isinstance(reason, timedelta) and retry_after is None:
            retry_after = reason
        if isinstance(retry_after, timedelta):
            retry_after = retry_after.total_seconds()
        self.permanent = bool(permanent)
        self.retry_after = None if retry_after is None else min(max(0.0, float(retry_after)), MAX_SECONDS)


class NoEffect(Failure):
    """Raised by an effect when it is certain that the provider did nothing.

    The effect is attempted again, or dead-lettered if the failure is `permanent`. A `retry_after` above zero postpones
    the attempt by that many seconds, and does not count as a failure.
    `reason` is stored in the ledger, so keep payload data out of it.
    """

    def __init__(
        self, reason: str = "no effect", *, retry_after: float | timedelta | None = None, permanent: bool = False
    ) -> None:
        super().__init__(reason, retry_after, permanent)


class Retry(Failure):
    """Raised by a consumer to fail its message. A `retry_after` above zero postpones it without using a retry.

    That holds for a day after the message's first postponement. The delay is at most 7 days.
    """

    def __init__(self, reason: str = "failed", *, retry_after: float | timedelta | None = None) -> None:
        if isinstance(reason, int | float) and retry_after is None:
            raise ConfigurationError("the first argument of Retry is its reason; pass a delay as retry_after")
        super().__init__(reason, retry_after)


class DeadLetter(Failure):
    """Raised by a consumer to dead-letter its message without a retry."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, permanent=True)


class MessageFailed(Exception):
    """Raised by a batch handler to name the message that failed. The earlier ones are complete.

    `error` is treated as if a handler of that message alone had raised it, so it can be `Retry` or `DeadLetter`.
    The later messages are delivered again without using a retry.
    """

    def __init__(self, message: "Message", error: Exception) -> None:
        if not isinstance(error, Exception):
            raise ConfigurationError(f"the error of MessageFailed is a {type(error).__name__}; pass an exception")
        super().__init__(message, error)
        self.message, self.error = message, error


def check_seconds(name: str, value: object, minimum: float) -> None:
    if not isinstance(value, int | float) or math.isnan(value) or not minimum <= value <= MAX_SECONDS:
        raise ConfigurationError(f"{name} is {value!r}; use a number of seconds from {minimum} to {MAX_SECONDS}")


def check_flag(name: str, value: object) -> None:
    """Any text is true in Python, but "false" from the environment must not turn an option on."""
    if not isinstance(value, int | None):
        raise ConfigurationError(f"{name} is {value!r}; pass True or False")
