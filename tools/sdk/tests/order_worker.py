"""Charges orders through an HTTP provider, like ../rust/examples/order_worker.rs. The argument is its settings."""

import asyncio
import json
import logging
import sys
from typing import Any

import aiohttp
from comb_worker import DeadLetter, Message, NoEffect, Retry, Worker


async def main(
    provider: str, consume: bool, lookup: bool, push: list[Any], shutdown_timeout: float, **options: Any
) -> None:
    worker = Worker(shutdown_timeout=shutdown_timeout)

    async def post(path: str) -> tuple[int, str]:
        async with http.post(f"{provider}/{path}") as response:
            return response.status, await response.text()

    async def charge(order_id: str, key: str) -> str:
        status, text = await post(f"charge/{order_id}/{key}")
        if status == 200:
            return text
        if status == 429:
            raise (Retry if consume else NoEffect)("busy", retry_after=float(text))
        if status == 402:
            raise DeadLetter("declined") if consume else NoEffect("declined", permanent=True)
        raise asyncio.CancelledError if status == 418 else OSError(text)

    async def find(key: str) -> str | None:
        status, text = await post(f"find/{key}")
        if status not in (200, 404):
            raise OSError(text)
        return text if status == 200 else None

    async def handle(message: Message) -> None:
        await charge(message.data["id"], message.id)

    if consume:
        worker.consume(**options)(handle)
    else:
        effect = worker.effect(decode=lambda order: order["id"], **options)(charge)
        if lookup:
            effect.lookup(find)
    async with aiohttp.ClientSession() as http:
        for order in push:
            await worker.client.push(options["queue"], order)
        await worker.run()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main(**json.loads(sys.argv[1])))
