"""At-least-once consumption without a contract."""

from collections.abc import Callable

from ._calls import Call, require_function
from ._errors import ConfigurationError, Failure, check_seconds
from ._messages import Message
from ._subscription import Batch, Options, Session, Subscription
from ._transport import log

Handler = Callable[[Message], object]


class Consumer(Subscription):
    def __init__(self, options: Options, handler: Handler, timeout: float | None) -> None:
        super().__init__(options)
        require_function(handler, "message")
        if timeout is not None:
            check_seconds("timeout", timeout, 0.001)
        self._handler, self._timeout = handler, timeout

    def for_test(self, call_timeout: float) -> "Consumer":
        return Consumer(self.options.for_test(), self._handler, self._timeout)

    async def handle(self, session: Session, batch: Batch, message: Message) -> bool:
        if message.operation:
            await session.request("POST", self.path, {"releaseLease": message.lease_id, "pop": False})
            raise ConfigurationError(f"the group {message.group!r} has a contract; use worker.effect for it")
        if not await batch.lease.may_start(session):
            batch.hand_back(message)
            return False
        try:
            await session.deliver(Call._of(message, self._timeout), self._handler, message)
            return True
        except Failure as failure:
            batch.acks.append(self.nack(message, failure))
        except Exception as error:
            log.exception("the handler of %r failed for %r", self.options.queue, message.transaction_id)
            batch.acks.append(self.nack(message, Failure(f"{type(error).__name__}: {error}")))
        return False
