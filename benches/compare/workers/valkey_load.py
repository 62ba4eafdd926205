"""redis-py's side of benches/run.py libraries: valkey_load.py PORT MODE TASKS SECONDS MAX_MESSAGES.

The modes are push, push-many and consume, with the asyncio client, and sync-push, with the blocking one.
"""

import asyncio
import json
import random
import string
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
import redis.asyncio

# More connections would spend much of a short run on their handshakes.
CONNECTIONS = 100

port, mode = int(sys.argv[1]), sys.argv[2]
tasks, seconds, limit = int(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5])
data, start = "".join(random.choices(string.ascii_lowercase, k=254)), time.monotonic()


def is_running(messages: int) -> bool:
    return time.monotonic() - start < seconds and messages < limit


def push_blocking(client: redis.Redis) -> int:
    count = 0
    while is_running(count * tasks):
        client.xadd("load", {"data": json.dumps(data)})
        count += 1
    return count


async def push(client: redis.asyncio.Redis) -> int:
    await client.xadd("load", {"data": json.dumps(data)})
    return 1


async def push_many(client: redis.asyncio.Redis) -> int:
    pipeline = client.pipeline(transaction=False)
    for _ in range(1000):
        pipeline.xadd("load", {"data": json.dumps(data)})
    return len(await pipeline.execute())


async def consume(client: redis.asyncio.Redis) -> int:
    streams: Any = await client.xreadgroup("load", "load", {"load": ">"}, count=100)
    if not streams:
        return 0
    for _, fields in streams[0][1]:
        json.loads(fields[b"data"])
    return int(await client.xack("load", "load", *(id for id, _ in streams[0][1])))


async def main() -> int:
    call, total = {"push": push, "push-many": push_many, "consume": consume}[mode], 0

    async def repeat() -> None:
        nonlocal total
        while is_running(total) and (count := await call(client)):
            total += count

    pool = redis.asyncio.BlockingConnectionPool(host="127.0.0.1", port=port, max_connections=min(tasks, CONNECTIONS))
    async with redis.asyncio.Redis.from_pool(pool) as client:
        await asyncio.gather(*(repeat() for _ in range(tasks)))
    return total


if mode == "sync-push":
    with ThreadPoolExecutor(tasks) as threads:
        messages = sum(threads.map(push_blocking, [redis.Redis("127.0.0.1", port)] * tasks))
else:
    messages = asyncio.run(main())
print(json.dumps({"messages": messages, "seconds": time.monotonic() - start}))
