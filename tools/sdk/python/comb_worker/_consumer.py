"""At-least-once consumption without a contract."""

import marshal
import time
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import replace
from typing import Any

from ._calls import CURRENT, Call, is_async, require_function
from ._errors import ConfigurationError, Failure, MessageFailed, check_seconds
from ._leases import Batch
from ._logs import describe, label
from ._messages import DEFAULT_GROUP, Message
from ._subscription import Options, Session, Subscription
from ._threads import close_django_connections

Handler = Callable[[Message], object]
BatchHandler = Callable[[list[Message]], object]

DEFAULT_TIMEOUT = 3600
MAX_FAILED_LISTS = 10_000
# For this long, a thread starts further messages of its batch without returning to the event loop.
SERIES_SECONDS = 0.01


class Consumer(Subscription):
    starts_in_background = True
    _parameter = "message"

    def __init__(self, options: Options, handler: Callable[[Any], object], timeout: float | None) -> None:
        super().__init__(options)
        require_function(handler, self._parameter)
        self._handler, self._timeout = handler, DEFAULT_TIMEOUT if timeout is None else timeout
        self._is_plain = not is_async(handler)
        check_seconds("timeout", self._timeout, 0.001)
        if options.start == "new" and options.group in ("", DEFAULT_GROUP):
            raise ConfigurationError(
                f"the default group of {options.queue!r} always starts at the first message; "
                "name a group to use start='new'"
            )

    def for_test(self, call_timeout: float) -> "Consumer":
        return type(self)(self.options.for_test(), self._handler, self._timeout)

    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        if message.operation:
            await session.request("POST", self.path(), {"releaseLease": message.lease_id, "pop": False})
            raise ConfigurationError(f"the group {message.group!r} has a contract; use worker.effect for it")
        if message in self.finished:
            batch.complete()
            return True
        if not await session.may_start(batch.lease):
            batch.hand_back(message)
            return False
        return await self._deliver(session, batch, message)

    async def _deliver(self, session: Session, batch: Batch, message: Message) -> bool:
        handle = Call._of(message, self._timeout)
        try:
            if batch.is_traced or session.intercept:
                await session.deliver(handle, self._handler, message)
            elif self._is_plain and not batch.lease.is_suspect:
                await session.runner.call(handle, self._run_series, session, batch, handle)
            else:
                await session.runner.call(handle, self._handler, message)
        except Exception as error:
            self._fail(session, batch, batch.messages[batch.completed], error)
            return False
        self._complete(batch, [batch.messages[batch.completed]])
        return True

    def _run_series(self, session: Session, batch: Batch, series: Call) -> object:
        """Calls a plain handler for consecutive messages, because a change of thread costs more than a short call.

        It completes all but the last one, whose outcome is that of the series. `series` mirrors the current call.
        """
        until = min(time.monotonic() + SERIES_SECONDS, batch.lease.permitted_until)
        while True:
            handle, context = Call._of(message := batch.messages[batch.completed], self._timeout), copy_context()
            vars(series).update(vars(handle))
            context.run(CURRENT.set, handle)
            result = context.run(self._handler, message)
            is_last = batch.completed + 1 == len(batch.messages) or time.monotonic() >= until
            if result is not None or is_last or not session.intake.is_open or batch.is_lost or batch.lease.is_ending:
                return result
            self._complete(batch, [message])
            close_django_connections(only_old=True)

    def _complete(self, batch: Batch, messages: list[Message]) -> None:
        self.finished.add(messages)
        batch.complete(len(messages))

    def _fail(self, session: Session, batch: Batch, message: Message, error: Exception) -> None:
        failure = error if isinstance(error, Failure) else Failure(describe(error))
        ack = self.nack(message, failure)
        if failure.retry_after:
            ack["postpone"] = True
        else:
            session.log_failure("the handler failed", message, error)
        batch.acks.append(ack)


class BatchConsumer(Consumer):
    """Passes the rest of a batch to one call. A failure is charged only to a message that is named or was alone."""

    _parameter = "messages"

    def __init__(self, options: Options, handler: BatchHandler, timeout: float | None) -> None:
        super().__init__(options, handler, timeout)
        self._failed: dict[str, range] = {}
        """By partition, the offsets of the last list that failed. They run one at a time, also in later pops."""

    async def _deliver(self, session: Session, batch: Batch, message: Message) -> bool:
        lease, failed = batch.lease, self._failed.get(message.partition_id, ())
        # Under a rate limit, a permit is for one message.
        is_alone = lease.is_suspect or not lease.permitted_until or message.offset in failed
        messages = [message] if is_alone else batch.messages[batch.completed :]
        (handle := Call._of(message, self._timeout))._messages = messages
        originals = b""
        try:
            if len(messages) > 1:
                # The handler may change what it gets again after a failure. This costs a fortieth of a deep copy.
                # If it raises, as for an integer that was parsed as a Decimal, the messages run one at a time.
                originals = marshal.dumps([(each.data, each.headers) for each in messages])
            await session.deliver(handle, self._handler, messages.copy())
        except Exception as error:
            if (runs_again := self._assign(session, batch, messages, error)) and originals:
                for index, (data, headers) in enumerate(marshal.loads(originals), batch.completed):
                    batch.messages[index] = replace(batch.messages[index], data=data, headers=headers)
            return runs_again
        self._complete(batch, messages)
        return True

    def _assign(self, session: Session, batch: Batch, messages: list[Message], error: Exception) -> bool:
        """Finds the message that has failed. Returns True if the messages must run again for that."""
        first, ids = messages[0], [each.id for each in messages]
        if isinstance(error, MessageFailed):
            if (named := getattr(error.message, "id", None)) in ids:
                self._complete(batch, messages[: ids.index(named)])
                self._fail(session, batch, messages[ids.index(named)], error.error)
                return False
            cause, error = error.error, ConfigurationError("MessageFailed names a message that is not in the list")
            error.__cause__ = cause
        if len(messages) == 1:
            self._fail(session, batch, first, error)
            return False
        subject = f"{len(messages)} messages from {label(first)}"
        session.log_failure("the handler failed, and gets them again one at a time", subject, error)
        if len(self._failed) >= MAX_FAILED_LISTS:
            del self._failed[next(iter(self._failed))]
        self._failed[first.partition_id] = range(first.offset, messages[-1].offset + 1)
        # A stuck call ends the process. Its lease is left to expire, so that the next worker separates the messages.
        return not session.runner.error
