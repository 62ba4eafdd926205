"""The function that `Worker.effect` returns, and the registration of its lookup and steps."""

import inspect
import itertools
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Generic, TypeVar, cast

from ._calls import require_function, takes_message
from ._errors import ConfigurationError
from ._messages import Message, ResultId
from ._reconciler import Lookup
from ._returns import returns_only_none

Confirmed = Callable[[Message, str], object]

T = TypeVar("T")
L = TypeVar("L", bound=Lookup)
C = TypeVar("C", bound=Confirmed)

SERIALS = itertools.count()
"""Orders the creation of decorators and effects."""


class Effect(Generic[T]):
    """A function registered with `Worker.effect`. Calling it directly, as in a unit test, records nothing.

    If several `Worker.effect` decorators are stacked, the lookup and the steps apply to all of them.
    """

    def __init__(self, handler: Callable[[T, str], Awaitable[ResultId] | ResultId]) -> None:
        require_function(handler, "data", "key")
        self._handler = handler
        self._lookup: Lookup | None = None
        self._confirmed: Confirmed | None = None
        self._failed: Confirmed | None = None
        self.__name__: str = getattr(handler, "__name__", type(handler).__name__)
        self._serial = next(SERIALS)
        self._is_running = self._is_handoff = False
        self._below: Effect[Any] | None = None
        """The effect of the next decorator in a stack."""

    async def __call__(self, data: T, key: str) -> ResultId:
        return await cast(Awaitable[ResultId], self._handler(data, key))

    def _attach(self, decorator_serial: int, is_handoff: bool) -> None:
        """Links this effect to the one that is its handler, if any.

        Python evaluates all decorators of a stack before it applies one. So an effect that is newer than this one's
        decorator is below it in a stack, and has no name on which to register anything. An older one has its own.
        """
        self._is_handoff = is_handoff
        inner = inspect.unwrap(self._handler, stop=lambda each: isinstance(each, Effect))
        if isinstance(inner, Effect) and inner._serial > decorator_serial:
            self._below = inner

    def _stack(self) -> Iterator["Effect[Any]"]:
        yield self
        if self._below:
            yield from self._below._stack()

    def _takers(self, step: str) -> list["Effect[Any]"]:
        """The effects that get a step. A handoff further down the stack cannot have one."""
        effects = [each for each in self._stack() if each is self or not each._is_handoff]
        if any(each._is_running for each in effects):
            raise ConfigurationError(f"the worker is running; register the {step} of {self.__name__} before the start")
        return effects

    def lookup(self, function: L) -> L:
        """Registers the function that resolves unknown outcomes.

        It receives the key and returns the result id, returns None if the effect did not happen, or raises if it
        cannot tell. None allows another attempt. A list of all the ids with this key reveals a double effect.
        With a second parameter, it also receives the message.

        One worker at a time repeats the lookup, at intervals from a second to a minute. It has failed, whatever it
        returns, if its timeout has passed or it was cancelled. For a relay's attempt or a later recheck the message can
        be gone, and a lookup with two parameters then counts as failed.

        A function whose source has no `return` with a value is rejected. A lambda, a function without available source
        and a missing `return` in one of several branches are not detected.

        None allows no attempt if the operation has no recorded attempt, has a contradicting result, was acknowledged
        without evidence, is held after a restore, or is older than `providerDedupSeconds`. After a restore, None counts
        once `timeout + grace` has passed since the restore. That wait counts neither as a failure nor towards
        `pause_after`.
        """
        require_function(function, *(("key", "message") if takes_message(function) else ("key",)))
        if self._lookup:
            raise ConfigurationError(f"{self.__name__} already has a lookup; register only one")
        if returns_only_none(function):
            raise ConfigurationError(
                f"the lookup of {self.__name__} can only return None, so every unknown outcome would repeat the "
                "effect; return the result id that the lookup finds"
            )
        self._takers("lookup")
        for effect in self._stack():
            effect._lookup = function
        return function

    def confirmed(self, function: C) -> C:
        """Registers the function that commits a confirmed effect locally, for example by marking an order as paid.

        It receives the message and the result id, whether the handler, a lookup or an operator confirmed the effect.
        It is retried until it succeeds, so it must be idempotent. The effect is never repeated for it.

        The worker creates its contract with `localCommit: "required"`, under which a worker without this step does not
        start. To add the step to an existing contract, pass `update_contract=True`.

        Once the step has killed its worker three times, it is skipped for 15 deliveries after each crash, and the
        message moves to the review queue. A newly started worker tries it at once, unless it has crashed six times.

        If the step may already have run before a restore, what it pushes through this library gets the header
        `comb-in-doubt: step`. Tasks and threads outside its context do not add that header.
        """
        require_function(function, "message", "result_id")
        if self._confirmed:
            raise ConfigurationError(f"{self.__name__} already has a confirmed step; register only one")
        for effect in self._takers("confirmed step"):
            effect._confirmed = function
        return function

    def failed(self, function: C) -> C:
        """Registers the function that acts on a failed operation, for example by cancelling an order.

        It receives the message and the reason, whether the handler, a budget or an operator ended the operation, but
        never if the effect may have happened. It is retried until it succeeds, so it must be idempotent. If it returns
        a string or a UUID, that is recorded as the id of a compensation. A number, such as a row count, is not.

        The reason is the text of the `NoEffect` or the operator's reason, or it begins with `attempts_exhausted` or
        `postponement_expired`. The step does not run for a key that is reused with other data, a payload that `decode`
        rejects, or a `repeatable` effect of which a run ended without `NoEffect`. It cannot be combined with `handoff`.

        The worker creates its contract with `failureStep: "required"`. A worker without this step does not start under
        that contract, and one that is already running returns these messages. To add the step to an existing contract,
        pass `update_contract=True`.
        """
        require_function(function, "message", "reason")
        if self._failed:
            raise ConfigurationError(f"{self.__name__} already has a failed step; register only one")
        for effect in self._takers("failed step"):
            effect._failed = function
        return function


class BlockingEffect(Effect[T]):
    """An effect whose handler is a plain function, and is called like one."""

    def __call__(self, data: T, key: str) -> ResultId:  # type: ignore[override]
        return cast(ResultId, self._handler(data, key))
