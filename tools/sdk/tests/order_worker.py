"""Charges orders through an HTTP provider, like ../rust/examples/order_worker.rs. The argument is its settings."""

import asyncio
import contextlib
import urllib.request
from typing import Any

import aiohttp
from comb_worker import Call, Client, CombError, Message
from order_settings import Settings, checked, conclude, found, report_push, start_push


async def produce(client: Client, calls: list[dict[str, Any]]) -> None:
    for call in calls:
        try:
            async with asyncio.timeout(call["timeout"]):
                report_push(call, await start_push(client, call))
        except (CombError, TimeoutError) as error:
            report_push(call, error)


async def main(settings: Settings) -> None:
    worker, provider = settings.worker, settings.provider

    async def post(path: str) -> tuple[int, str]:
        async with http.post(f"{provider}/{path}") as response:
            return response.status, await response.text()

    async def call(order_id: str, key: str, is_job: bool) -> Any:
        settings.enter("handler")
        if order_id == "instant":
            return key
        status, text = await post(f"charge/{order_id}/{key}")
        while status == 425:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(3600)
        return settings.outcome(status, text, is_job)

    async def charge(order_id: str, key: str) -> Any:
        return await call(order_id, key, is_job=False)

    async def charge_in_background(order_id: str, key: str) -> str:
        def request() -> str:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"{provider}/charge/{order_id}/{key}", b"") as response:
                Call.current().record(result := str(response.read().decode()))
                return result

        return await asyncio.to_thread(request)

    async def charge_with_progress(order_id: str, key: str) -> str:
        task = asyncio.create_task(charge(order_id, key))
        while not (await asyncio.wait([task], timeout=0.1))[0]:
            Call.current().progress()
        return task.result()

    async def find(key: str, message: Message) -> list[str] | None:
        assert isinstance(message.data, str) and message.operation["providerKey"] == key
        settings.enter("lookup")
        return found(*await post(f"find/{key}"))

    async def find_and_catch(key: str, message: Message) -> list[str] | None:
        try:
            return await find(key, message)
        except BaseException:
            return None

    async def find_without_return(key: str) -> None:
        await post(f"find/{key}")

    async def mark_paid(message: Message, charge_id: str) -> None:
        settings.enter("confirmed")
        if message.data != "instant":
            checked(*await post(f"paid/{message.data}/{charge_id}"))

    async def cancel(message: Message, reason: str) -> str | None:
        settings.enter("failed")
        return checked(*await post(f"cancel/{message.data}/{reason.split(':')[0]}")) or None

    async def handle(message: Message) -> Any:
        return await call(message.data["id"], message.id, is_job=True)

    async def relay(key: str) -> None:
        claim = await worker.client.claim(key)
        await claim.attempt()
        try:
            response = await post(f"charge/{claim.reference}/{key}")
        except aiohttp.ClientError:
            response = 0, ""
        await conclude(claim, *response)

    handler = {"plain": charge, "background": charge_in_background, "progress": charge_with_progress}[settings.style]
    lookup = {None: find, "catches": find_and_catch, "no_return": find_without_return}[settings.careless_lookup]
    settings.register(consumer=handle, handler=handler, lookup=lookup, confirmed=mark_paid, failed=cancel)
    async with aiohttp.ClientSession() as http:
        if settings.tasks:
            client = Client(retry_for=settings.retry_for)
            await asyncio.gather(*(produce(client, calls) for calls in settings.tasks))
        elif settings.relay is not None:
            for key in settings.relay:
                await relay(key)
        elif settings.faults is not None:
            with settings.own_daemon() as (daemon, faults):
                await daemon.arun_until_idle(worker, *faults)
        else:
            for order in settings.push:
                with settings.span("checkout"):
                    await worker.client.push(settings.queue, order, headers=settings.headers)
            await worker.run()


if __name__ == "__main__":
    asyncio.run(main(Settings()))
