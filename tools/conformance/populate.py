"""Stores the sample data that the OpenAPI examples name, and prints the variables of schemathesis.toml."""

import json
import os
import sys
import urllib.request
from typing import Any


def populate(url: str, token: str) -> dict[str, str]:
    """Create messages, a dead letter, a trace and operations, and return their ids."""

    def call(method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token}"}
        request = urllib.request.Request(f"{url}/api/v1/{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def pop(query: str) -> Any:
        return call("GET", f"pop/queue/orders/partition/eu?subscriptionMode=all&batch=1&{query}")["messages"][0]

    call("POST", "configure", {"queue": "orders", "namespace": "shop", "task": "billing"})
    call("PUT", "contracts/orders/billing", {})
    items = [
        {"queue": "orders", "partition": partition, "transactionId": f"order-{n}", "payload": {"order": {"id": n}}}
        for partition in ("eu", "us")
        for n in range(4711, 4731)
    ]
    call("POST", "push", {"items": items})
    failed = pop("consumerGroup=shipping")
    call("POST", "ack", failed | {"status": "dlq", "error": "no such customer"})
    call("POST", "traces", failed | {"traceNames": ["customer-42"]})
    reserved = pop("consumerGroup=billing&reserve=true")
    return {
        "PARTITION_ID": failed["partitionId"],
        "DEAD_LETTER_ID": call("GET", "dlq")["messages"][0]["id"],
        "LEASE_ID": reserved["leaseId"],
        "OPERATION_ID": reserved["operation"]["id"],
    }


if __name__ == "__main__":
    for name, value in populate(sys.argv[1], os.environ["TOKEN"]).items():
        print(f"{name}={value}")
