"""Runs an effect: records the attempt, calls the handler, and records what is known of the outcome."""

import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Generic, TypeVar

from ._calls import call
from ._contract import Requirements, Terms
from ._errors import ConfigurationError, Failure, NoEffect
from ._messages import Json, Message, ack_item
from ._reconciler import INVALID_RESULT, Lookup, Reconciler, ResultId
from ._subscription import Batch, Options, Session, Subscription, log_rejected_steps, require_async
from ._transport import log, segment

T = TypeVar("T")
L = TypeVar("L", bound=Lookup)

CONTENTION_SECONDS = 0.5


class Effect(Generic[T]):
    """A function registered with `Worker.effect`. Calling it directly, as in a unit test, records nothing."""

    def __init__(self, handler: Callable[[T, str], Awaitable[ResultId]]) -> None:
        require_async(handler, "data", "key")
        self._handler = handler
        self._lookup: Lookup | None = None
        self.__name__: str = getattr(handler, "__name__", type(handler).__name__)

    async def __call__(self, data: T, key: str) -> ResultId:
        return await self._handler(data, key)

    def lookup(self, function: L) -> L:
        """Registers the function that resolves unknown outcomes.

        It receives the key and returns the result id, returns None if the effect did not happen, or raises if it
        cannot tell. None allows another attempt.
        """
        require_async(function, "key")
        if self._lookup:
            raise ConfigurationError(f"{self.__name__} already has a lookup; register only one")
        self._lookup = function
        return function


def _step(message: Message, name: str, **fields: object) -> Json:
    operation = message.operation
    step = {"operationId": operation["id"], "ownerToken": operation["ownerToken"], "fence": operation["fence"]}
    if name in ("attempt", "deny", "unknown"):
        # An owner makes one attempt, and every owner has a new fence.
        step["attemptId"] = f"fence-{operation['fence']}"
    return {"step": name, **step, **fields}


class EffectRunner(Subscription):
    reserves = True
    _terms: Terms

    def __init__(
        self, options: Options, effect: Effect[Any], requirements: Requirements, decode: Callable[[Any], Any] | None
    ) -> None:
        super().__init__(options)
        segment(options.group)
        if decode is not None and (not callable(decode) or inspect.iscoroutinefunction(decode)):
            raise ConfigurationError("decode is not a synchronous function; define it with `def` and (data)")
        self._effect, self._requirements, self._decode = effect, requirements, decode
        self._reconciler: Reconciler | None = None

    async def prepare(self, session: Session) -> None:
        options = self.options
        self._terms = await self._requirements.establish(session, options.queue, options.group, self._effect.__name__)
        if self._effect._lookup:
            self._reconciler = Reconciler(session, options, self._terms, self._effect._lookup)
            await self._reconciler.check_permission()

    def tasks(self, session: Session) -> list[Coroutine[Any, Any, None]]:
        return super().tasks(session) + ([session.until_stopped(self._reconciler.run())] if self._reconciler else [])

    def reported(self, batch: Batch) -> None:
        if self._reconciler and any(step["step"] == "unknown" for step in batch.steps):
            self._reconciler.wake.set()

    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        operation, state = message.operation, message.operation["state"]
        if state in ("effect_confirmed", "ack_pending", "acknowledged") or operation["id"] in batch.confirmed:
            return True
        if state in ("conflicting", "terminal_failure"):
            log.warning("operation %s is not attempted, because its state is %s", operation["id"], state)
            batch.acks.append(ack_item(message, "failed", operation.get("reason", state)))
            return False
        if "ownerToken" not in operation:
            # In these two states the daemon withholds the message itself, and accepts no ack.
            if state not in ("attempt_open", "effect_indeterminate"):
                batch.acks.append(ack_item(message, "retry", delay=CONTENTION_SECONDS))
            return False
        try:
            data = self._decode(message.data) if self._decode else message.data
        except Exception as error:
            log.exception("cannot decode the payload of %r", message.transaction_id)
            batch.acks.append(ack_item(message, "dlq", f"invalid payload ({type(error).__name__})"))
            return False
        timeout = await self._open_attempt(session, batch, message)
        if timeout is None:
            batch.acks.append(ack_item(message, "retry", delay=CONTENTION_SECONDS))
            return False
        return await self._call(session, batch, message, data, timeout)

    async def _open_attempt(self, session: Session, batch: Batch, message: Message) -> float | None:
        """Records the attempt together with the previous result. Returns the timeout if the call may be made."""
        if self._requirements.repeatable:
            # If this message keeps killing its worker, the failures must not count against an earlier one.
            if batch.steps and message.delivery_attempt > 1:
                log_rejected_steps(batch.steps, await session.steps(batch.steps))
                batch.steps.clear()
            return self._terms.timeout
        steps, sent = [*batch.steps, _step(message, "attempt")], time.monotonic()
        results = await session.steps(steps)
        batch.steps.clear()
        log_rejected_steps(steps, results)
        if not results[-1]["success"]:
            return None
        timeout = self._terms.call_timeout(results[-1]["operation"]["attempt"], time.monotonic() - sent)
        if timeout is None:
            log.warning("operation %s: not called, because callBefore is too close", message.operation["id"])
        elif all(result["success"] for result in results):
            return timeout
        batch.steps.append(_step(message, "deny", reason=self._terms.reason("the provider was not called")))
        return None

    async def _call(self, session: Session, batch: Batch, message: Message, data: object, timeout: float) -> bool:
        key = message.operation["providerKey"]
        batch.heartbeat = _step(message, "heartbeat")
        try:
            result = await call(session.stopping, timeout, self._effect, data, key)
        except NoEffect as failure:
            if not self._requirements.repeatable:
                batch.steps.append(_step(message, "deny", reason="no effect"))
            batch.acks.append(self.nack(message, failure))
            return False
        except Exception as error:
            log.warning("operation %s: the outcome of %r is unknown", key, message.transaction_id, exc_info=True)
            # The text of an exception may contain payload data, so only its type is recorded.
            self._record_unknown(batch, message, f"the handler raised {type(error).__name__}")
            return False
        finally:
            batch.heartbeat = None
        try:
            batch.steps.append(_step(message, "confirm", **self._terms.evidence(result)))
        except ValueError as error:
            log.error("operation %s: %s", key, error)
            self._record_unknown(batch, message, f"{INVALID_RESULT}: the handler returned no usable result id")
            return False
        batch.confirmed.add(message.operation["id"])
        return True

    def _record_unknown(self, batch: Batch, message: Message, reason: str) -> None:
        if self._requirements.repeatable:
            batch.acks.append(self.nack(message, Failure(reason)))
        else:
            batch.steps.append(_step(message, "unknown", reason=self._terms.reason(reason)))
