"""The effect and its key are committed in one local transaction, which makes the handler safe to repeat.

The first run fails after its commit. The second finds the key and only reports the result.
"""

import asyncio
import sqlite3

from checks import check, wait_for
from comb_worker import Worker

worker = Worker()
books = sqlite3.connect(":memory:")
books.executescript("CREATE TABLE booked (key PRIMARY KEY); CREATE TABLE balance AS SELECT 0 AS total;")
runs: list[str] = []


@worker.effect("bookings", group="accounting", source="books", repeatable=True)
async def book(order: dict[str, int], key: str) -> str:
    with books:
        if books.execute("INSERT OR IGNORE INTO booked VALUES (?)", (key,)).rowcount:
            books.execute("UPDATE balance SET total = total + ?", (order["total"],))
    runs.append(key)
    if len(runs) == 1:
        raise RuntimeError("failed after the commit, as this example intends")
    return f"booked/{key}"


async def main() -> None:
    async with worker.running():
        await worker.client.push("bookings", {"total": 5})
        operation = await wait_for(worker.client, "bookings", "acknowledged")
    check(runs == [operation["providerKey"]] * 2, "the handler ran twice with the same key")
    check(books.execute("SELECT total FROM balance").fetchone() == (5,), "the order was booked once")


asyncio.run(main())
