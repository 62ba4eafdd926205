"""Runs the chained effects of the shop in test_restores.py. The argument is its settings."""

import asyncio
import json
import logging
import os
import sys
import time
from typing import Any

import aiohttp
from comb_worker import Call, Message, NoEffect, Worker
from order_settings import checked, found


def register(worker: Worker, http: aiohttp.ClientSession, settings: dict[str, Any], stage: dict[str, Any]) -> None:
    group = stage["group"]

    async def post(path: str) -> tuple[int, str]:
        """The provider ignores a request that arrives after its deadline."""
        query = f"worker={os.getpid()}&deadline={time.time() + (Call.current().remaining or 0)}"
        async with http.post(f"{settings['provider']}/{path}?{query}") as response:
            return response.status, await response.text()

    @worker.effect(
        stage["queue"],
        group=group,
        timeout=settings["timeout"],
        grace=stage["grace"],
        ordered=stage["ordered"],
        lease=settings["lease"],
        backoff=settings["backoff"],
        contract={"terminal": {"afterAttempts": 100}},
        update_contract=True,
        start="all",
        pause_after=0,
    )
    async def call(order: str, key: str) -> str:
        status, text = await post(f"charge/{group}.{order}/{key}")
        if status == 402:
            raise NoEffect("declined", permanent=True)
        return checked(status, text)

    @call.lookup
    async def find(key: str) -> list[str] | None:
        return found(*await post(f"find/{key}"))

    async def confirmed(message: Message, result_id: str) -> None:
        order = message.data
        checked(*await post(f"paid/{group}.{order}/{result_id}"))
        for queue, delay in stage["pushes"]:
            await worker.client.push(queue, order, partition=message.partition, transaction_id=order, delay=delay)

    async def cancel(message: Message, reason: str) -> None:
        checked(*await post(f"cancel/{group}.{message.data}/failed"))

    if stage["pushes"]:
        call.confirmed(confirmed)
    if stage["cancels"]:
        call.failed(cancel)


async def main(settings: dict[str, Any]) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(message)s")
    worker = Worker()
    async with aiohttp.ClientSession() as http:
        for stage in settings["effects"]:
            register(worker, http, settings, stage)
        print(f"STARTED {os.getpid()}", flush=True)
        await worker.run()


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
