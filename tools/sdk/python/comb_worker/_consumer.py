"""At-least-once consumption without a contract."""

from collections.abc import Callable

from ._calls import Call, require_function
from ._errors import ConfigurationError, Failure, check_seconds
from ._leases import Batch
from ._logs import describe
from ._messages import DEFAULT_GROUP, Message, ack_item
from ._subscription import Options, Session, Subscription

Handler = Callable[[Message], object]

DEFAULT_TIMEOUT = 3600


class Consumer(Subscription):
    starts_in_background = True

    def __init__(self, options: Options, handler: Handler, timeout: float | None) -> None:
        super().__init__(options)
        require_function(handler, "message")
        self._handler, self._timeout = handler, DEFAULT_TIMEOUT if timeout is None else timeout
        check_seconds("timeout", self._timeout, 0.001)
        if options.start == "new" and options.group in ("", DEFAULT_GROUP):
            raise ConfigurationError(
                f"the default group of {options.queue!r} always starts at the first message; "
                "name a group to use start='new'"
            )

    def for_test(self, call_timeout: float) -> "Consumer":
        return Consumer(self.options.for_test(), self._handler, self._timeout)

    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        if message.operation:
            await session.request("POST", self.path(), {"releaseLease": message.lease_id, "pop": False})
            raise ConfigurationError(f"the group {message.group!r} has a contract; use worker.effect for it")
        if message in self.finished:
            return True
        if not await session.may_start(batch.lease):
            batch.hand_back(message)
            return False
        try:
            await session.deliver(Call._of(message, self._timeout), self._handler, message)
            self.finished.add(message)
            return True
        except Failure as failure:
            ack = self.nack(message, failure)
            if failure.retry_after:
                ack["postpone"] = True
            else:
                session.log_failure("the handler failed", message, failure)
            batch.acks.append(ack)
        except Exception as error:
            session.log_failure("the handler failed", message, error)
            batch.acks.append(ack_item(message, "failed", describe(error), self.backoff(message)))
        return False
