"""Push, consume and run effects with recorded evidence on the Comb queue daemon.

    worker = Worker()

    @worker.effect("orders", group="billing", timeout=10, grace=120)
    async def charge(order, key):
        return await provider.charge(order, idempotency_key=key)

    @charge.lookup
    async def find(key):
        return await provider.find(key)

    @charge.confirmed
    async def mark_paid(message, charge_id):
        await database.mark_paid(message.data["id"], charge_id)

    asyncio.run(worker.run())

The manual is docs/WORKERS.md in Comb's repository.
"""

from ._calls import Call
from ._client import Client
from ._effect import Effect
from ._errors import CombError, ConfigurationError, DeadLetter, NoEffect, Rejected, Retry, Unavailable
from ._messages import AckResult, Message, Push, PushResult
from ._worker import Worker

__all__ = [
    "AckResult",
    "Call",
    "Client",
    "CombError",
    "ConfigurationError",
    "DeadLetter",
    "Effect",
    "Message",
    "NoEffect",
    "Push",
    "PushResult",
    "Rejected",
    "Retry",
    "Unavailable",
    "Worker",
]
