"""A provider with an idempotency key charges a card, and its response is lost.

The lookup finds the charge by its key, so the provider is not called again.
"""

import asyncio

from checks import check, wait_for
from comb_worker import Worker


class Provider:
    def __init__(self) -> None:
        self.charges: dict[str, str] = {}
        self.calls = 0

    async def charge(self, amount: int, idempotency_key: str) -> str:
        self.calls += 1
        charge_id = self.charges.setdefault(idempotency_key, f"ch_{self.calls}")
        if self.calls == 1:
            raise TimeoutError("the response was lost, as this example intends")
        return charge_id

    async def find(self, key: str) -> str | None:
        return self.charges.get(key)


worker, provider = Worker(), Provider()


@worker.effect("payments", group="cashier", timeout=10, source="provider", contract={"providerDedupSeconds": 86400})
async def charge(order: dict[str, int], key: str) -> str:
    return await provider.charge(order["amount"], idempotency_key=key)


@charge.lookup
async def find(key: str) -> str | None:
    return await provider.find(key)


async def main() -> None:
    async with worker.running():
        await worker.client.push("payments", {"amount": 5})
        operation = await wait_for(worker.client, "payments", "acknowledged")
    check(provider.calls == 1, "the provider was called once")
    check(operation["evidence"]["resultId"] == "ch_1", "the ledger names the charge")


asyncio.run(main())
