"""The load of benches/run.py libraries: load.py URL MODE TASKS SECONDS MAX_MESSAGES.

The modes are push, push-many, consume, consume-batch and effects. With the prefix `sync-`, a mode uses the blocking
client or plain functions.
"""

import asyncio
import json
import random
import string
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from comb_worker import BlockingClient, Client, Push, Worker

url, mode, tasks, seconds, limit = sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5])
is_sync, mode = mode.startswith("sync-"), mode.removeprefix("sync-")
data, start = "".join(random.choices(string.ascii_lowercase, k=254)), time.monotonic()


def is_running(messages: int) -> bool:
    return time.monotonic() - start < seconds and messages < limit


def send(client: Client | BlockingClient) -> Any:
    return client.push("load", data) if mode == "push" else client.push_many([Push("load", data) for _ in range(1000)])


async def push(client: Client) -> int:
    count = 0
    while is_running(count * tasks):
        await send(client)
        count += 1 if mode == "push" else 1000
    return count


def push_blocking(client: BlockingClient) -> int:
    count = 0
    while is_running(count * tasks):
        send(client)
        count += 1 if mode == "push" else 1000
    return count


def defined(function: Callable[..., Any]) -> Any:
    async def asynchronous(*arguments: object) -> Any:
        return function(*arguments)

    return function if is_sync else asynchronous


async def consume(client: Client) -> int:
    worker, counts = Worker(client), list[int]()

    def charge(order: object, key: str) -> str:
        counts.append(1)
        return key

    if mode == "effects":
        worker.effect("load", group="load", concurrency=tasks)(defined(charge)).lookup(defined(lambda key: None))
    elif mode == "consume-batch":
        worker.consume_batch("load", group="load", concurrency=tasks)(defined(lambda some: counts.append(len(some))))
    else:
        worker.consume("load", group="load", concurrency=tasks)(defined(lambda message: counts.append(1)))
    async with worker.running():
        while is_running(sum(counts) if mode == "consume-batch" else len(counts)):
            await asyncio.sleep(0.005)
    return sum(counts)


async def main() -> int:
    async with Client(url) as client:
        return sum(await asyncio.gather(*map(push, [client] * tasks))) if "push" in mode else await consume(client)


if mode not in ("push", "push-many", "consume", "consume-batch", "effects"):
    sys.exit(__doc__)
if is_sync and "push" in mode:
    with ThreadPoolExecutor(tasks) as threads:
        messages = sum(threads.map(push_blocking, [BlockingClient(url)] * tasks))
else:
    messages = asyncio.run(main())
print(json.dumps({"messages": messages, "seconds": time.monotonic() - start}))
