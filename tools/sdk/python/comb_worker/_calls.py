"""The context of a call of user code, and the checks of a function's signature."""

import inspect
import time
import types
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace

from ._errors import ConfigurationError
from ._logs import log
from ._messages import Message, Push, ResultId


class Call:
    """The running call of a handler, a lookup, or a confirmed or failed step. It may be used from any thread."""

    def __init__(self) -> None:
        self.message: Message | None = None
        """The message as it was delivered, or the first of a list. A lookup has none if it is no longer retained."""
        self.attempt = 1
        """The number of the effect's attempt, or of the delivery if no attempts are recorded."""
        self._messages: Sequence[Message] = ()
        """All messages of a consumer's call."""
        self._deadline: float | None = None
        self._is_effect = False
        self._is_in_doubt = False
        self._was_cancelled = False
        self._role = "handler"
        self._progress: Callable[[], None] = lambda: None
        self._record: Callable[[ResultId], None] | None = None

    @staticmethod
    def _of(message: Message | None, timeout: float, role: str = "handler") -> "Call":
        handle = Call()
        handle.message, handle.attempt = message, message.delivery_attempt if message else 1
        handle._deadline, handle._role = time.monotonic() + timeout, role
        return handle

    @staticmethod
    def current() -> "Call":
        """The call of the handler that this code runs in. Outside a worker, as in a unit test, it records nothing."""
        return CURRENT.get(None) or Call()

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of the message."""
        return self.message.headers if self.message else {}

    @property
    def remaining(self) -> float | None:
        """Seconds until the timeout, or None outside a worker."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def check(self) -> None:
        """Raises TimeoutError after the timeout. On a thread, call it before each step that has an effect."""
        if self._deadline is not None and time.monotonic() >= self._deadline:
            raise TimeoutError("the call has exceeded its timeout")

    def progress(self) -> None:
        """Reports that the work is advancing, which `lease.requireProgress` needs for each lease extension."""
        self._progress()

    def record(self, result_id: ResultId) -> None:
        """Records a result in the background, even if the handler has been cancelled.

        Call it from a thread or task that can outlive the timeout. It confirms the effect, or reveals a double effect.
        """
        if self._record:
            self._record(result_id)
        else:
            log.error("the result %r is not recorded; use Call.current() in the handler of a running effect", result_id)


CURRENT: ContextVar[Call] = ContextVar("comb_worker.call")


def with_doubt(push: Push) -> Push:
    """Marks the message if it comes from a `confirmed` step that may already have run before a restore."""
    if (handle := CURRENT.get(None)) and handle._is_in_doubt:
        return replace(push, headers={**push.headers, "comb-in-doubt": "step"})
    return push


def is_async(function: Callable[..., object]) -> bool:
    plain = function.__func__ if type(function) is types.MethodType else function
    if type(plain) is types.FunctionType and not plain.__dict__:  # the usual case, which is asked for each call
        return bool(plain.__code__.co_flags & inspect.CO_COROUTINE)
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))


def takes_message(lookup: Callable[..., object]) -> bool:
    """Whether a lookup takes a second argument. If that is optional, or behind a decorator, it must be `message`."""

    def required(follow_wrapped: bool) -> list[str]:
        parameters = inspect.signature(lookup, follow_wrapped=follow_wrapped).parameters.values()
        positional = [each for each in parameters if each.kind < each.VAR_POSITIONAL]
        named = positional[1:2] if [each.name for each in positional[1:2]] == ["message"] else []
        return [each.name for each in positional if each.default is each.empty or each in named]

    try:
        return len(required(False)) == 2 or (not required(False) and required(True)[1:] == ["message"])
    except (TypeError, ValueError):
        return False


def require_function(function: Callable[..., object], *parameters: str) -> None:
    """Rejects a function whose every call would fail or do nothing."""
    expected = f"define {getattr(function, '__name__', 'it')} as a function of ({', '.join(parameters)})"
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"the function is a generator; {expected} without `yield`")
    try:
        inspect.signature(function, follow_wrapped=False).bind(*parameters)
    except TypeError as error:
        raise ConfigurationError(f"{error}; {expected}") from None
    except ValueError:
        pass  # some built-in functions have no signature
