import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from doubles import Proxy, serve
from shop import Shop


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--orders", type=int, default=400, help="number of orders in the kill test")
    parser.addoption("--seed", type=int, default=1, help="seed of the kill test's faults")


@pytest.fixture(params=["python", "rust"])
def language(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def shop(tmp_path: Path, language: str) -> AsyncIterator[Shop]:
    shop = Shop(tmp_path, language)
    async with serve(shop.provider.handle) as shop.provider.url:
        try:
            await shop.client.request("GET", "/health")
            yield shop
        finally:
            await shop.close()
            print(shop.log("daemon.log")[-2000:], shop.log()[-4000:], sep="\n", file=sys.stderr)
            shutil.rmtree(tmp_path / "data")


@pytest.fixture
async def proxy(shop: Shop) -> AsyncIterator[Proxy]:
    """Workers started afterwards connect through it."""
    async with aiohttp.ClientSession() as http:
        proxy = Proxy(shop.url, http)
        async with serve(proxy.handle) as shop.url:
            yield proxy
            await http.close()  # ends the long polls that the server would wait for
