start --data data
curl -fsS "$COMB_URL/api/v1/push" -d '{"items": [{"queue": "orders", "partition": "alice", "transactionId": "order-4711", "payload": {"order": {"id": 4711}}}]}'
settle orders billing failed
block why-a-partition-is-not-moving
expect retrying
for section in unblock-a-partition pause-a-group limit-a-group find-a-message; do block "$section"; done
expect order-4711
