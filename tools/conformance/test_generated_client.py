"""Pushes, pops and acks with the client that generated_client.sh has generated. The argument is the daemon's URL."""

import sys

import openapi_client as comb


def main(url: str) -> None:
    api = comb.QueueApi(comb.ApiClient(comb.Configuration(host=url)))
    payload = {"total": 19.99, "lines": [1, None]}
    push = comb.PushRequest(items=[comb.Message(queue="orders", payload=payload, transactionId="order-1")])
    assert [api.push(push)[0].status for _ in range(2)] == ["queued", "duplicate"]

    popped = api.pop_with_http_info("orders", consumer_group="billing", subscription_mode="all")
    assert "comb-warning" not in map(str.lower, popped.headers), popped.headers
    (message,) = popped.data.messages
    assert (message.transaction_id, message.data) == ("order-1", payload), message

    ack = comb.AckRequest(
        consumerGroup="billing",
        transactionId=message.transaction_id,
        partitionId=message.partition_id,
        leaseId=message.lease_id,
    )
    (result,) = api.ack(ack)
    assert result.success and result.lease_released, result
    assert api.pop("orders", consumer_group="billing") is None
    print("the generated client pushed, popped and acked a message")


if __name__ == "__main__":
    main(sys.argv[1])
