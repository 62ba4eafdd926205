"""The blocking client in a cluster and over TLS. Workers use the asynchronous client, which the scenarios cover."""

import asyncio
import contextlib
from asyncio import to_thread

import pytest
import trustme
from cluster import Cluster
from comb_worker import BlockingClient, ConfigurationError
from shop import Shop, kill, until

pytestmark = pytest.mark.parametrize("language", ["python-sync"])


async def test_the_blocking_client_follows_the_leader(shop: Shop) -> None:
    async with contextlib.AsyncExitStack() as cleanup:
        await (cluster := Cluster(shop, cleanup)).start()
        client, offsets = BlockingClient(shop.url, retry_for=60), []

        async def pushes_to_leader() -> bool:
            offsets.append((await to_thread(client.push, "q", len(offsets))).offset)
            return client.url == (await cluster.leader()).proxy.url

        await until(pushes_to_leader)
        await cluster.transfer()
        await until(pushes_to_leader)
        # This poll would wait for the frozen node for 90 seconds.
        polling = asyncio.create_task(to_thread(client.pop, "other", wait=60))
        await asyncio.sleep(0.2)
        await cluster.freeze()
        await shop.client.push("other", 1)
        assert [message.data for message in await asyncio.wait_for(polling, 60)] == [1]
        await cluster.thaw()
        await asyncio.gather(cluster.kill(), to_thread(client.push, "other", 2))
        await until(pushes_to_leader)
        assert offsets == list(range(len(offsets)))


async def test_the_blocking_client_verifies_and_presents_certificates(shop: Shop) -> None:
    authority, ca, pem = trustme.CA(), str(shop.directory / "ca.pem"), str(shop.directory / "identity.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    kill(shop.daemon)
    shop.start_daemon(f"--tls-cert-file={pem}", f"--tls-key-file={pem}", f"--tls-client-ca-file={ca}")
    url = f"https://127.0.0.1:{shop.port}"
    with BlockingClient(url, ca_file=ca, cert_file=pem) as client:
        assert [client.push("q", n).offset for n in range(2)] == [0, 1]
    with pytest.raises(ConfigurationError, match="cannot verify the certificate"):
        BlockingClient(url).push("q", 1)
