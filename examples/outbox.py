"""An order and its outbox row are committed together, and a relay dies after publishing the event.

Ownership passes between processes here, so the example takes the steps itself with `Client`. The event's transaction
id is the operation's key, which lets the next relay look for it before it publishes again.
"""

import asyncio
import sqlite3
from typing import Any

from checks import check, wait_for
from comb_worker import Client

QUEUE, GROUP, EVENTS = "orders-to-publish", "shop", "order-events"

database = sqlite3.connect(":memory:")
database.executescript("CREATE TABLE orders (total); CREATE TABLE outbox (key PRIMARY KEY, total);")


def owner(operation: dict[str, Any]) -> dict[str, Any]:
    return {"ownerToken": operation["ownerToken"], "fence": operation["fence"]}


async def main() -> None:
    async with Client() as client:
        # If the outbox row alone is enough for an ack, add "commitBoundary": "pending_effect".
        contract = {"requiredEffect": "the order is stored and announced once", "evidence": {"source": EVENTS}}
        await client.request("PUT", f"/api/v1/contracts/{QUEUE}/{GROUP}", contract)
        await client.push(QUEUE, {"total": 5})

        (message,) = await client.pop(QUEUE, group=GROUP, reserve=True)
        key = message.operation["providerKey"]
        with database:
            database.execute("INSERT INTO orders VALUES (?)", (message.data["total"],))
            database.execute("INSERT INTO outbox VALUES (?, ?)", (key, message.data["total"]))
        await client.step(key, "handoff", reference=f"outbox/{key}", **owner(message.operation))
        check(not (await client.ack(message)).success, "the outbox row alone does not complete the message")

        claimed = await client.step(key, "claim", seconds=2)
        await client.step(key, "attempt", attemptId="first relay", **owner(claimed))
        await client.push(EVENTS, message.data, transaction_id=key)
        print("The first relay published the event and died.")

        await wait_for(client, QUEUE, "effect_indeterminate")
        events = (await client.request("GET", f"/api/v1/messages?queue={EVENTS}"))["messages"]
        check([event["transactionId"] for event in events] == [key], "the second relay finds the one event")
        evidence = {"resultId": events[0]["id"], "source": EVENTS}
        await client.step(key, "reconcile", outcome="happened", reconciler="relay", **evidence)
        check((await client.ack(message)).success, "the ack is accepted")
        await wait_for(client, QUEUE, "acknowledged")


asyncio.run(main())
