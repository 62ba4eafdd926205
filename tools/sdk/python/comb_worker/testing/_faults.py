"""Failures that are injected around the calls of handlers."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from .._errors import ConfigurationError
from .._logs import describe, log, one_line
from .._runner import Overdue
from .._subscription import SimulatedCrash


@dataclass(frozen=True)
class Fault:
    """A failure of the next `times` calls for `queue`, or for any queue."""

    kind: Literal["lose_request", "lose_response", "crash_after_call"]
    queue: str | None = None
    times: int = 1

    def __post_init__(self) -> None:
        if not isinstance(self.queue, str | None) or not isinstance(self.times, int) or self.times < 1:
            raise ConfigurationError(f"invalid arguments of {self.kind}; pass a queue name, and times of at least 1")


def lose_request(queue: str | None = None, times: int = 1) -> Fault:
    """The handler is not called, but the worker does not know that. A correct lookup allows another attempt."""
    return Fault("lose_request", queue, times)


def lose_response(queue: str | None = None, times: int = 1) -> Fault:
    """The handler runs, and its outcome is lost. A correct lookup finds the result."""
    return Fault("lose_response", queue, times)


def crash_after_call(queue: str | None = None, times: int = 1) -> Fault:
    """The handler runs, and the lease ends before the worker has reported its batch."""
    return Fault("crash_after_call", queue, times)


class Injector:
    def __init__(self, faults: Iterable[Fault]) -> None:
        self.unused: list[Fault] = []
        for fault in faults:
            if not isinstance(fault, Fault):
                raise ConfigurationError(f"{fault!r} is not a fault; pass for example lose_response()")
            self.unused += [fault] * fault.times

    async def __call__(self, queue: str, handler: Callable[[], Awaitable[Any]]) -> Any:
        fault = next((each for each in self.unused if each.queue in (None, queue)), None)
        if not fault:
            return await handler()
        self.unused.remove(fault)
        if fault.kind != "lose_request":
            try:
                await handler()
            except Overdue:
                raise
            except Exception as error:
                log.warning("%s hides this failure of the handler: %s", fault.kind, one_line(describe(error)))
        raise SimulatedCrash if fault.kind == "crash_after_call" else ConnectionError(f"injected by {fault.kind}")
