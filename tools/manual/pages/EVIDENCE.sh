start --data data
block example
expect '"complete":true'
block contracts
expect park

# A second order, whose outcome is unknown.
curl -fsS "$COMB_URL/api/v1/push" -d '{"items": [{"queue": "orders", "transactionId": "order-4712", "payload": {}}]}'
curl -fsS "$COMB_URL/api/v1/pop/queue/orders?consumerGroup=billing&reserve=true" | jq '.messages[0].operation' >operation.json
id="$(jq -r .id operation.json)"
for step in attempt unknown; do
    jq '{ownerToken, fence, attemptId: "1"}' operation.json | curl -fsS "$COMB_URL/api/v1/operations/$id/$step" -d @-
done
block operating-it 1
expect "$id"
block operating-it 2
curl -fsS "$COMB_URL/api/v1/operations/$id" | grep ch_4712
