start --data "$HOME/var/lib/comb/data"
block live-commands
expect completed
block in-scripts
expect '^orders$'
block csv
holds orders '{"order":"4712","customer":"alice","total":19.99}' --partition alice
cp blocks/configuration-in-git.1.toml queues.toml
block configuration-in-git

# unknown PARTITION: makes the outcome of the partition's first message unknown, and prints its operation id.
unknown() {
    local operation id
    operation="$(curl -fsS "$COMB_URL/api/v1/pop/queue/orders/partition/$1?consumerGroup=billing&reserve=true" | jq '.messages[0].operation')"
    id="$(jq -r .id <<<"$operation")"
    jq '{ownerToken, fence, attemptId: "1", attemptSeconds: 1}' <<<"$operation" | curl -fsS "$COMB_URL/api/v1/operations/$id/attempt" -d @- >/dev/null
    jq '{ownerToken, fence, attemptId: "1", reason: "KeyError"}' <<<"$operation" | curl -fsS "$COMB_URL/api/v1/operations/$id/unknown" -d @- >/dev/null
    echo "$id"
}
combctl contracts set orders billing requiredEffect=charged
id="$(unknown Default)"
block operations
id="$(unknown alice)"
before="$(combctl operations show "$id" --json | jq -er 'first(.. | .callBefore? | strings)')"
until [[ "$(date -u +%FT%T.%3NZ)" > "$before" ]]; do sleep 0.1; done
block deciding-in-bulk
grep -q attemptId checked.json
combctl operations list --state indeterminate --json | jq -e 'length == 0'

block offline-commands
block copy-messages
holds orders-copy '{"total": 19.99}' --partition Default
