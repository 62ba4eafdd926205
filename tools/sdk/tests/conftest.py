import re
import zlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from databases import Postgres, running_postgres
from doubles import Proxy, proxy_to
from shop import LANGUAGES, LIBRARIES, Shop, open_shop

pytest.register_assert_rewrite(
    "chained_shop", "disturbances", "producers", "recurring", "shard_histories", "time_travel"
)
pytest_plugins = ["outboxes"]

# Synchronous Python differs only in how it calls handlers and sends the client's requests.
SYNCHRONOUS = re.compile(
    "after_the_timeout|reporting_progress|mutual_tls|resends_repeat|sees_its_message|one_tree|relay_claims"
    "|resent_in_order|fails_alone|few_connections|shutdown_finishes|each_injected_fault|consumer_retries"
    "|cancelled_by_its_id|is_cancelled_before|pushes_are_split|routed_and_cancelled|split_push|is_not_cancelled"
    "|once\\.(finished|a_blocked)|stuck\\.|results\\.a_(returned|lookup)"
)
SLOWEST = re.compile(r"test_kills|test_tutorial|drawn_history|history_of_a|a_failover|containment|stuck\.|outages\.")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--orders", type=int, default=120, help="number of orders in the kill test")
    parser.addoption("--shop-orders", type=int, default=32, help="number of orders of the shop on two shards")
    parser.addoption("--outage", type=float, default=3, help="seconds for which a shard of the shop is down")
    parser.addoption("--full", action="store_true", help="run every variant of a test with every library")
    parser.addoption("--seed", type=int, default=1, help="seed of the drawn faults and of the first history")
    parser.addoption("--histories", type=int, default=1, help="number of histories of each kind for each library")
    parser.addoption("--half", type=int, choices=[0, 1], help="run this half of the tests, and all of Python's own")
    parser.addoption("--language", action="append", choices=LANGUAGES, help="test only this library; repeatable")


def parameters(item: pytest.Item) -> dict[str, object]:
    return dict(item.callspec.params) if hasattr(item, "callspec") else {}


def sample(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    """Each library runs the first variant of every test, and they take turns at the further variants."""
    tests: dict[str, dict[str, dict[object, pytest.Item]]] = {}
    for item in items:
        variant = parameters(item)
        language, name = variant.pop("language", None), f"{item.nodeid.partition('[')[0]} {variant.pop('steps', '')}"
        tests.setdefault(name, {}).setdefault(repr(variant), {})[language] = item
    for turn, variants in enumerate(tests.values()):
        for number, by_language in enumerate(variants.values()):
            chosen = [LIBRARIES[(turn + number) % len(LIBRARIES)]] if number else LIBRARIES
            for language, item in by_language.items():
                is_shared = by_language.keys() >= set(LIBRARIES)
                if not is_shared or language in chosen or (number == 0 and SYNCHRONOUS.search(item.nodeid)):
                    yield item


def half_of(item: pytest.Item) -> int:
    """It depends only on the test's name, so that a new test does not move the others."""
    return zlib.crc32(item.name.encode()) >> 8 & 1


def rank(item: pytest.Item) -> tuple[bool, bool]:
    """Long tests start first."""
    return item.path.stem != "test_defaults", not SLOWEST.search(item.nodeid)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    kept = set(items)
    if languages := config.getoption("language"):
        kept = {item for item in items if parameters(item).get("language", "python") in languages}
    elif not (config.getoption("full") or config.getoption("keyword")):
        kept = {*sample(items), *(item for item in items if "history" in parameters(item))}
    if (half := config.getoption("half")) is not None:
        kept = {item for item in kept if item.path.stem.startswith("test_python") or half_of(item) == half}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = sorted((item for item in items if item in kept), key=rank)
    for item in items:
        # Each process that runs one of these needs a PostgreSQL server of its own.
        if parameters(item).get("dialect") == "postgresql" or item.path.stem == "test_tutorial":
            item.add_marker(pytest.mark.xdist_group(item.path.stem.split("_")[1]))


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    with running_postgres() as server:
        yield server


@pytest.fixture(params=LANGUAGES)
def language(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def shop(tmp_path: Path, language: str) -> AsyncIterator[Shop]:
    async with open_shop(tmp_path, language) as shop:
        yield shop


@pytest.fixture
async def proxy(shop: Shop) -> AsyncIterator[Proxy]:
    """Workers started afterwards connect through it."""
    async with proxy_to(shop.url) as proxy:
        shop.url = proxy.url
        yield proxy
