"""Charges orders through an HTTP provider, like ../rust/examples/order_worker.rs. The argument is its settings."""

import asyncio
import json
import logging
import sys
import urllib.request
from typing import Any

import aiohttp
from comb_worker import Call, DeadLetter, Message, NoEffect, Retry, Worker


async def main(
    provider: str,
    consume: bool,
    lookup: bool,
    confirmed: bool,
    style: str,
    push: list[Any],
    shutdown_timeout: float,
    **options: Any,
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

    async def charge_in_background(order_id: str, key: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        response = await asyncio.to_thread(opener.open, f"{provider}/charge/{order_id}/{key}", b"")
        with response:
            return str(response.read().decode())

    async def charge_with_progress(order_id: str, key: str) -> str:
        task = asyncio.create_task(charge(order_id, key))
        while not (await asyncio.wait([task], timeout=0.1))[0]:
            Call.current().progress()
        return task.result()

    async def find(key: str) -> list[str] | None:
        status, text = await post(f"find/{key}")
        if status not in (200, 404):
            raise OSError(text)
        return text.split(",") if status == 200 else None

    async def mark_paid(message: Message, charge_id: str) -> None:
        status, text = await post(f"paid/{message.data}/{charge_id}")
        if status != 200:
            raise OSError(text)

    async def handle(message: Message) -> None:
        await charge(message.data["id"], message.id)

    if consume:
        worker.consume(**options)(handle)
    else:
        handler = {"plain": charge, "background": charge_in_background, "progress": charge_with_progress}[style]
        effect = worker.effect(decode=lambda order: order["id"], **options)(handler)
        if confirmed:
            effect.confirmed(mark_paid)
        if lookup:
            effect.lookup(find)
    async with aiohttp.ClientSession() as http:
        for order in push:
            await worker.client.push(options["queue"], order)
        await worker.run()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main(**json.loads(sys.argv[1])))
