import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from doubles import Proxy, proxy_to, serve
from shop import LANGUAGES, Shop

pytest.register_assert_rewrite("producers")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--orders", type=int, default=400, help="number of orders in the kill test")
    parser.addoption("--seed", type=int, default=1, help="seed of the kill test's faults")
    parser.addoption("--language", action="append", choices=LANGUAGES, help="test only this library; repeatable")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def language_of(item: pytest.Item) -> str:
        return str(item.callspec.params.get("language", "python")) if hasattr(item, "callspec") else "python"

    if languages := config.getoption("language"):
        config.hook.pytest_deselected(items=[item for item in items if language_of(item) not in languages])
        items[:] = [item for item in items if language_of(item) in languages]


@pytest.fixture(params=LANGUAGES)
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
    async with proxy_to(shop.url) as proxy:
        shop.url = proxy.url
        yield proxy
