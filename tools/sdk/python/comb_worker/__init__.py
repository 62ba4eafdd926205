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

Plain `def` functions work too, and run on threads. `BlockingClient` pushes without an event loop.
The manual is docs/libraries/WORKERS.md and docs/libraries/PYTHON.md in Comb's repository.
"""

from ._blocking import BlockingClaim, BlockingClient
from ._calls import Call
from ._claim import Claim
from ._client import Client
from ._errors import (
    CombError,
    ConfigurationError,
    DeadLetter,
    MessageFailed,
    NoEffect,
    Rejected,
    Retry,
    Unavailable,
    WindowLost,
)
from ._messages import AckResult, Message, Push, PushResult
from ._registered import BlockingEffect, Effect
from ._worker import Worker

__all__ = [
    "AckResult",
    "BlockingClaim",
    "BlockingClient",
    "BlockingEffect",
    "Call",
    "Claim",
    "Client",
    "CombError",
    "ConfigurationError",
    "DeadLetter",
    "Effect",
    "Message",
    "MessageFailed",
    "NoEffect",
    "Push",
    "PushResult",
    "Rejected",
    "Retry",
    "Unavailable",
    "WindowLost",
    "Worker",
]
