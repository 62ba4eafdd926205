"""`combctl` against a deployment as it runs in production: shards that are clusters, with TLS and tokens."""

import json
import ssl
from pathlib import Path

import jwt
import pytest
import trustme
from shards import deployment_in, names, stored_ids
from shop import until


async def test_combctl_runs_a_deployment_through_a_failover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, ca, pem = trustme.CA(), str(tmp_path / "ca.pem"), str(tmp_path / "identity.pem")
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    (secret := tmp_path / "secret").write_text("s" * 64)
    monkeypatch.setenv("COMB_CA_CERT", ca)
    monkeypatch.setenv("COMB_TOKEN", token := jwt.encode({"sub": "operator", "role": "admin"}, secret.read_text()))
    partitions, pushed = [names(number, 1)[0] for number in (0, 1)], list[str]()

    async def push(id: str) -> None:
        for partition in partitions:
            await combctl("push", "orders", json.dumps({"id": id}), f"--partition={partition}", f"--url={zero}")
        pushed.append(id)

    async def is_unconfirmed() -> bool:
        return "shard_unconfirmed" in (await combctl("status", "--shard=1", f"--url={one}", statuses=(1, 5)))[1]

    async with deployment_in(tmp_path) as deployment:
        deployment.flags = [f"--tls-cert-file={pem}", f"--tls-key-file={pem}", f"--auth-secret-file={secret}"]
        deployment.tls, combctl = ssl.create_default_context(cafile=ca), deployment.combctl
        deployment.http.headers["Authorization"] = f"Bearer {token}"
        first, second = await deployment.add_cluster(), await deployment.add_cluster()
        zero, one = first.nodes[-1].url, second.nodes[-1].url
        await combctl("shards", "init", first.url)
        await combctl("shards", "add", second.url, f"--url={zero}")
        await combctl("shards", "rule", "orders", "--spread", "--yes", f"--url={zero}")
        await push("first")
        await combctl("queues", "list", f"--url={one}", "--token=forged", statuses=(4,))
        await deployment.healthy(one)

        (leader := await second.leader()).kill()
        await push("after a failover")
        leader.start()
        await deployment.healthy(zero)

        # Only a request of shard 0 over TLS can end this problem.
        first.kill()
        second.kill()
        second.start()
        await until(is_unconfirmed)
        first.start()
        await deployment.healthy(one)
        await push("after a restart")
        for shard, partition in zip((first, second), partitions, strict=True):
            assert await stored_ids(shard, partition, "orders") == pushed
