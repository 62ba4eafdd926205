"""Runs the ordered webhooks of docs/libraries/WORKERS.md, as the page shows them."""

import os
import re
import runpy
import shlex
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
from aiohttp import web
from doubles import serve
from shop import Shop, until

PAGE = Path(__file__).parents[3] / "docs" / "libraries" / "WORKERS.md"
EVENTS = list(range(5))
# One more than a message survives with the default `retryLimit`.
FAILURES = 4


@pytest.mark.parametrize("language", ["python"])
async def test_the_webhooks_of_the_manual_keep_the_order_of_a_tenant_that_is_down(shop: Shop) -> None:
    section = PAGE.read_text().partition("### Ordered webhooks")[2]
    command, source = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:2]
    environment = {"COMB_URL": shop.url, "PYTHONPATH": str(shop.directory)}
    subprocess.run([os.environ["COMBCTL"], *shlex.split(command)[1:]], env=environment, check=True)
    (program := shop.directory / "webhooks.py").write_text(source)
    received: dict[str, list[int]] = defaultdict(list)
    rejections = {"down": [503] * FAILURES, "busy": [429], "moved": [301], "healthy": []}
    delivered_meanwhile: list[int] = []

    async def endpoint(request: web.Request) -> web.Response:
        if request.method == "GET":  # a redirect was followed
            return web.Response()
        if statuses := rejections[tenant := request.path.strip("/")]:
            if tenant == "down":
                delivered_meanwhile[:] = received["healthy"]
            return web.Response(status=statuses.pop(), headers={"Location": request.path})
        received[tenant].append(await request.json())
        return web.Response()

    async with serve(endpoint) as url:
        publish = runpy.run_path(str(program))["publish"]
        for event in EVENTS:
            for tenant in rejections:
                await publish(shop.client, tenant, f"{url}/{tenant}", event)
        shop.spawn("workers.log", [sys.executable, "-m", "comb_worker", "run", "webhooks:worker"], environment)
        await until(lambda: all(EVENTS[-1] in received[tenant] for tenant in rejections))

    assert received == dict.fromkeys(rejections, EVENTS)
    assert delivered_meanwhile == EVENTS
