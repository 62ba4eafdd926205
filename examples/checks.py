"""Checks that the examples share."""

import asyncio
import sys
from typing import Any

from comb_worker import Client


def check(condition: bool, claim: str) -> None:
    print(f"  {'ok' if condition else 'FAILED'}: {claim}")
    if not condition:
        sys.exit(1)


async def wait_for(client: Client, queue: str, state: str) -> dict[str, Any]:
    """Waits until an operation of the queue is in this state, and prints its statement."""
    async with asyncio.timeout(60):
        while True:
            for operation in (await client.request("GET", f"/api/v1/operations?queue={queue}"))["operations"]:
                if operation["state"] == state:
                    print("  " + (await client.statement(operation["id"]))["statement"])
                    return dict(operation)
            await asyncio.sleep(0.1)
