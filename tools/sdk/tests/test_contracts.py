"""Contract options, for every library."""

from typing import Any

import pytest
from doubles import LOST_RESPONSE
from shop import CONTRACT, Shop, kill, until


async def test_nothing_in_the_contract_option_is_ignored(shop: Shop) -> None:
    await shop.client.request("PUT", CONTRACT, {"attemptMaxSeconds": 200, "lease": {"maxTotalSeconds": 900}})
    fields: dict[str, Any] = {
        "retentionHorizonSeconds": "400d",
        "providerDedupSeconds": "1h",
        "lease": {"maxTotalSeconds": "1h", "requireProgress": True},
        "postponement": {"maxSeconds": "1h"},
    }
    await shop.fails_with("does not match", shop.worker(contract=fields))
    for name in [*fields.keys() - {"lease", "postponement"}, "maxTotalSeconds", "requireProgress", "maxSeconds"]:
        assert f"{name} is" in shop.log()
    invalid: dict[str, Any] = {"soon": {"providerDedupSeconds": "soon"}, "terminals": {"terminals": {}}}
    for text, contract in invalid.items():
        await shop.fails_with(text, shop.worker(contract=contract))
    await shop.fails_with("contradicts", shop.worker(ordered=True, contract={"indeterminate": {"order": "park"}}))
    await shop.fails_with("start is not stored", shop.worker(contract={"start": "new"}))


async def test_values_are_compared_as_the_daemon_stores_them(shop: Shop) -> None:
    fields = {
        "retentionHorizonSeconds": "400d",
        "providerDedupSeconds": "2 weeks",
        "attemptMaxSeconds": "PT1H30M",
        "lease": {"maxTotalSeconds": "1.5h"},
        "indeterminate": {"maxAgeSeconds": "1h 30m"},
        "fingerprint": {"fields": ["/total", "/id", "/id"]},
        "localCommit": "none",
        "failureStep": "none",
        "retryWithinProviderWindow": False,
    }
    await shop.client.request("PUT", CONTRACT, fields)
    await shop.push("a")
    shop.worker(contract=fields)
    await shop.reaches("a")


@pytest.mark.parametrize("start", [None, "new"])
async def test_the_first_group_skips_existing_messages_only_on_request(shop: Shop, start: str | None) -> None:
    await shop.push("a")
    shop.worker(start=start)

    async def has_contract() -> bool:
        return bool((await shop.client.request("GET", "/api/v1/contracts"))["contracts"])

    await until(has_contract)
    await shop.push("b")
    await shop.reaches("b")
    assert shop.provider.calls == list("b" if start else "ab")


async def test_a_short_lease_limit_does_not_limit_timeout_and_grace(shop: Shop) -> None:
    kill(shop.daemon)
    shop.start_daemon("--limits-lease-seconds-max=600")
    shop.provider.script["a"] = [LOST_RESPONSE]
    await shop.push("a")
    shop.worker(timeout=3600, grace=3600)
    await shop.reaches("a")
