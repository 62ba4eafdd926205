"""The steps of a relay that takes over handed-off work."""

from collections.abc import Awaitable, Callable

from ._messages import Json, ResultId, attempt_id


class Claim:
    """Ownership of an operation, from `Client.claim`. Each step returns the updated operation or raises `Rejected`."""

    def __init__(self, operation: Json, step: Callable[..., Awaitable[Json]]) -> None:
        self.operation = operation
        self.reference: str | None = operation.get("handoff")
        self._step = step

    async def _take(self, name: str, **fields: object) -> Json:
        owned = self.operation
        return await self._step(owned["id"], name, ownerToken=owned["ownerToken"], fence=owned["fence"], **fields)

    async def attempt(self) -> Json:
        """Announces this claim's one call. Make it only after this has returned."""
        return await self._take("attempt", attemptId=attempt_id(self.operation))

    async def confirm(self, result_id: ResultId, source: str | None = None) -> Json:
        """Records that the effect happened."""
        if isinstance(result_id, bool) or not isinstance(result_id, ResultId):
            raise TypeError(f"the result has the type {type(result_id).__name__}; pass the provider's id as a string")
        return await self._take("confirm", resultId=str(result_id), source=source)

    async def deny(self, reason: str) -> Json:
        """Records that the attempt certainly had no effect."""
        return await self._take("deny", attemptId=attempt_id(self.operation), reason=reason)

    async def unknown(self, reason: str) -> Json:
        """Records that the attempt may have had an effect."""
        return await self._take("unknown", attemptId=attempt_id(self.operation), reason=reason)
