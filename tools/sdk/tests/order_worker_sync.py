"""order_worker.py with plain functions and the blocking client."""

import contextlib
from concurrent.futures import ThreadPoolExecutor, wait
from http.client import HTTPConnection
from threading import Barrier, Event
from typing import Any

from comb_worker import BlockingClient, Call, CombError, Message
from order_settings import Settings, checked, conclude, found, report_push, start_push

settings, background = Settings(), ThreadPoolExecutor()
client = BlockingClient(retry_for=settings.retry_for)


def post(path: str) -> tuple[int, str]:
    address = settings.provider.removeprefix("http://")
    with contextlib.closing(HTTPConnection(address, timeout=Call.current().remaining)) as connection:
        connection.request("POST", f"/{path}")
        response = connection.getresponse()
        return response.status, response.read().decode()


def call_provider(order_id: str, key: str, is_job: bool) -> Any:
    settings.enter("handler")
    if order_id == "instant":
        return key
    status, text = post(f"charge/{order_id}/{key}")
    if status == 425:
        Event().wait()
    return settings.outcome(status, text, is_job)


def charge(order_id: str, key: str) -> Any:
    return call_provider(order_id, key, is_job=False)


def charge_in_background(order_id: str, key: str) -> str:
    call, future = Call.current(), background.submit(charge, order_id, key)
    future.add_done_callback(lambda _: call.record(future.result()))
    return future.result(call.remaining)


def charge_with_progress(order_id: str, key: str) -> str:
    future = background.submit(charge, order_id, key)
    while not wait([future], 0.1).done:
        Call.current().progress()
    return future.result()


def find(key: str) -> list[str] | None:
    settings.enter("lookup")
    return found(*post(f"find/{key}"))


def find_and_catch(key: str) -> list[str] | None:
    try:
        return find(key)
    except BaseException:
        return None


def find_without_return(key: str) -> None:
    post(f"find/{key}")


def mark_paid(message: Message, charge_id: str) -> None:
    settings.enter("confirmed")
    if message.data != "instant":
        checked(*post(f"paid/{message.data}/{charge_id}"))


def cancel(message: Message, reason: str) -> str | None:
    settings.enter("failed")
    return checked(*post(f"cancel/{message.data}/{reason.split(':')[0]}")) or None


def handle(message: Message) -> Any:
    return call_provider(message.data["id"], message.id, is_job=True)


def produce(calls: list[dict[str, Any]]) -> None:
    all_started.wait()
    for call in calls:
        try:
            report_push(call, start_push(client, call))
        except CombError as error:
            report_push(call, error)


def relay(key: str) -> None:
    claim = client.claim(key)
    claim.attempt()
    try:
        response = post(f"charge/{claim.reference}/{key}")
    except OSError:
        response = 0, ""
    conclude(claim, *response)


handler = {"plain": charge, "background": charge_in_background, "progress": charge_with_progress}[settings.style]
lookup = {None: find, "catches": find_and_catch, "no_return": find_without_return}[settings.careless_lookup]
settings.register(consumer=handle, handler=handler, lookup=lookup, confirmed=mark_paid, failed=cancel)
if settings.tasks:
    all_started = Barrier(len(settings.tasks))
    with ThreadPoolExecutor(len(settings.tasks)) as threads:
        list(threads.map(produce, settings.tasks))
elif settings.relay is not None:
    for key in settings.relay:
        relay(key)
elif settings.faults is not None:
    with settings.own_daemon() as (daemon, faults):
        daemon.run_until_idle(settings.worker, *faults)
else:
    for order in settings.push:
        with settings.span("checkout"):
            client.push(settings.queue, order, headers=settings.headers)
    settings.worker.run_blocking()
