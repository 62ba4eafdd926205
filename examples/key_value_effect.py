"""A key-value write is the effect and its own evidence.

The balance, a receipt, the evidence and the ack commit in one transaction, so the outcome is never unknown.
"""

import asyncio
from typing import Any

from checks import check, wait_for
from comb_worker import Client, Message


async def deposit(client: Client, message: Message, limit: int) -> Any:
    operation = message.operation
    receipt = f"receipt/{operation['id']}"
    owner = {"fence": operation["fence"], "ownerToken": operation["ownerToken"]}
    write = {"ns": "wallets", "forever": True, "required": True}
    transaction = {
        "kv": [
            {**write, "op": "putIfAbsent", "key": receipt, "value": message.data},
            {**write, "op": "incr", "key": "balance", "delta": message.data["amount"], "max": limit},
        ],
        "operations": [
            {
                "type": "ack",
                "consumerGroup": message.group,
                "transactionId": message.ack_id,
                "partitionId": message.partition_id,
                "leaseId": message.lease_id,
                "evidence": {"source": "wallets", "resultId": receipt, **owner},
            }
        ],
    }
    return await client.request("POST", "/api/v1/transaction", transaction)


async def read(client: Client, key: str) -> Any:
    return (await client.request("GET", f"/api/v1/kv/wallets/{key}")).get("value")


async def main() -> None:
    async with Client() as client:
        contract = {
            "requiredEffect": "the deposit is credited once",
            "attempt": "optional",
            "evidence": {"source": "wallets", "requireResultId": True},
        }
        await client.request("PUT", "/api/v1/contracts/deposits/wallets", contract)
        await client.push("deposits", {"amount": 25})
        (message,) = await client.pop("deposits", group="wallets", lease=120, reserve=True)

        rejected = await deposit(client, message, limit=10)
        check(rejected["kvReason"] == "limit", "a deposit over the limit rolled back")
        check((await client.operation(message.operation["id"]))["state"] == "reserved", "it left no evidence")

        check((await deposit(client, message, limit=100))["success"], "a deposit within the limit committed")
        check(not (await deposit(client, message, limit=100))["success"], "its resend rolled back")
        operation = await wait_for(client, "deposits", "acknowledged")
        check(await read(client, operation["evidence"]["resultId"]) == message.data, "the evidence names the receipt")
        check(await read(client, "balance") == 25, "the deposit was credited once")


asyncio.run(main())
