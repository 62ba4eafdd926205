"""The load of benches/run.py libraries: load.py URL push|threads|consume TASKS SECONDS MAX_MESSAGES."""

import asyncio
import json
import random
import string
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import comb_worker

url, mode, tasks, seconds, limit = sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5])
data, start = "".join(random.choices(string.ascii_lowercase, k=254)), time.monotonic()


def is_running(messages: int) -> bool:
    return time.monotonic() - start < seconds and messages < limit


async def push(client: comb_worker.Client) -> int:
    count = 0
    while is_running(count * tasks):
        await client.push("load", data)
        count += 1
    return count


def push_blocking(client: "comb_worker.BlockingClient") -> int:
    count = 0
    while is_running(count * tasks):
        client.push("load", data)
        count += 1
    return count


async def consume(client: comb_worker.Client) -> int:
    worker, count = comb_worker.Worker(client), 0

    @worker.consume("load", group="load", concurrency=tasks)
    async def handle(message: comb_worker.Message) -> None:
        nonlocal count
        count += 1

    async with worker.running():
        while is_running(count):
            await asyncio.sleep(0.01)
    return count


async def main() -> int:
    async with comb_worker.Client(url) as client:
        return await consume(client) if mode == "consume" else sum(await asyncio.gather(*map(push, [client] * tasks)))


if mode == "threads":
    with ThreadPoolExecutor(tasks) as threads:
        messages = sum(threads.map(push_blocking, [comb_worker.BlockingClient(url)] * tasks))
else:
    messages = asyncio.run(main())
print(json.dumps({"messages": messages, "seconds": time.monotonic() - start}))
