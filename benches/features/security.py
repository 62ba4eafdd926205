"""Push throughput with a security feature, paired with the same load on a daemon with default settings.

Every measurement uses a fresh daemon. Needs the openssl command.
"""

import base64
import hmac
import json
import secrets
import ssl
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from harness import COST_COLUMNS, Benchmark, Daemon, Json, Options, interleave, cost_cells, running

SINGLE = {"batch": 1, "connections": 64}
BATCHED = {"batch": 100, "connections": 16}
WARM_UP_SECONDS = 0.3

# Starts a stopped daemon and returns the flags that combload needs for it.
Setup = Callable[[Daemon], Json]


def plain(daemon: Daemon) -> Json:
    daemon.start()
    return {}


def sign(claims: Json, secret: str) -> bytes:
    def encode(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    message = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, claims))
    return message + b"." + encode(hmac.digest(secret.encode(), message, "sha256"))


def tls_and_token(daemon: Daemon) -> Json:
    cert, key, token = (daemon.home / name for name in ("cert.pem", "key.pem", "token"))
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", "/CN=comb"]
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*command, *extensions, "-keyout", key, "-out", cert], check=True, capture_output=True)
    secret = secrets.token_hex()
    claims = {"sub": "benchmark", "role": "write-only", "queues": ["load*"], "exp": int(time.time()) + 86400}
    token.write_bytes(sign(claims, secret))
    daemon.tls = ssl.create_default_context(cafile=cert)
    daemon.start({"COMB_AUTH_SECRET": secret, "COMB_TLS_CERT_FILE": str(cert), "COMB_TLS_KEY_FILE": str(key)})
    return {"ca_cert": cert, "token_file": token}


def encrypted(daemon: Daemon) -> Json:
    daemon.start({"COMB_ENCRYPTION_KEY": secrets.token_hex(32), "COMB_QUEUES_DEFAULTS": '{"encryptionEnabled":true}'})
    daemon.call("POST", "/api/v1/push", {"items": [{"queue": "probe", "payload": 1}]})
    if not daemon.call("GET", "/api/v1/messages?queue=probe")["messages"][0]["isEncrypted"]:
        raise daemon.failure("this build does not encrypt")
    return {}


@dataclass(frozen=True)
class Scenario:
    title: str
    setup: Setup
    load: Json


SCENARIOS = {
    "tls-single": Scenario("TLS and a scoped token, single pushes", tls_and_token, SINGLE),
    "tls-batched": Scenario("TLS and a scoped token, batches of 100", tls_and_token, BATCHED),
    "encrypted-single": Scenario("encryption, single pushes", encrypted, SINGLE),
    "encrypted-batched": Scenario("encryption, batches of 100", encrypted, BATCHED),
    "encrypted-binary": Scenario("encryption, binary batches of 100", encrypted, {**BATCHED, "binary": True}),
}

BENCHMARK = Benchmark("security", {name: case.title for name, case in SCENARIOS.items()}, COST_COLUMNS, cost_cells)


def measure(options: Options, scenario: Scenario) -> list[Json]:
    def side(setup: Setup) -> Json:
        with running(options) as daemon:
            daemon.stop()
            load = {**setup(daemon), **scenario.load}
            daemon.push(**load, seconds=WARM_UP_SECONDS)
            return daemon.measure("push", {**load, "seconds": options.seconds})

    return interleave(options.rounds, baseline=lambda _: side(plain), measured=lambda _: side(scenario.setup))


if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=2.0).parse_args()
    BENCHMARK.run(arguments, lambda name: measure(arguments, SCENARIOS[name]))
