"""Dramatiq's side of benches/run.py libraries: dramatiq_load.py PORT fill|consume THREADS JOBS."""

import itertools
import json
import secrets
import sys
import threading
import time

import dramatiq
from dramatiq.brokers.redis import RedisBroker

port, mode, threads, jobs = int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
broker = RedisBroker(host="127.0.0.1", port=port)  # type: ignore[no-untyped-call]
dramatiq.set_broker(broker)
numbers, last_started = itertools.count(1), threading.Event()


@dramatiq.actor
def job(data: str) -> None:
    if next(numbers) == jobs:
        last_started.set()


if mode == "fill":
    for _ in range(jobs):
        job.send(secrets.token_hex(127))
else:
    start, worker = time.monotonic(), dramatiq.Worker(broker, worker_threads=threads)
    worker.start()
    last_started.wait()
    broker.join(job.queue_name, interval=5)
    print(json.dumps({"messages": next(numbers) - 1, "seconds": time.monotonic() - start}))
    worker.stop()
