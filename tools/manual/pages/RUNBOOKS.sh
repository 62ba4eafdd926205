# The disk and memory are not really full here; tests/faults covers those states.
block runbooks
start --data "$data" --archive "$HOME/bucket"
inline 'combctl status'

combctl push scans 1
settle scans old-report dlq
block full-disk
inline 'combctl queues configure scans retentionEnabled=true completedRetentionSeconds=1s'
inline 'combctl dlq purge scans'
inline 'combctl groups delete old-report --queue scans'
inline 'combctl queues delete scans'
inline 'combctl status --wait 5m'
combctl queues list --json | jq -e 'length == 0'

seq 0 3 | combctl push orders --partition eu
inline 'combctl queues configure orders retentionEnabled=true completedRetentionSeconds=1h'
combctl --data "$data" backup backup/comb-monday
settle orders billing completed
block corruption
omit a-message-is-unreadable 1 "it needs corruption; tools/combctl/tests/offline/lost_messages.rs runs it"
block a-message-is-unreadable 2
holds orders 3 --group billing
block a-message-is-unreadable 3
holds orders-recovered 2
block an-archive-object-is-lost 1
replace 100-199 0-0
block an-archive-object-is-lost 2
holds orders-recovered "2 0"
inline 'combctl --data /backup/comb-monday replay orders --partition eu --offsets 1-2 --into orders-recovered'
holds orders-recovered "2 0 1"
block an-archive-object-is-lost 3
test ! -s skip.sh

block a-partition-is-stuck
expect '^orders +eu|^eu '
inline 'combctl groups controls'
settle orders billing dlq
inline 'combctl dlq list orders'
inline 'combctl dlq replay orders'
holds orders 3 --group billing
settle orders billing dlq
inline 'combctl dlq purge orders'
inline 'combctl groups list'
inline 'combctl groups delete billing --queue orders'

combctl contracts set orders payments requiredEffect=charged
id="$(curl -fsS "$COMB_URL/api/v1/pop/queue/orders?consumerGroup=payments" | jq -r '.messages[0].operation.id')"
combctl operations terminate "$id" --reason broken --yes
replace '--error TEXT' '--error broken'
inline 'combctl operations reopen --queue orders --error TEXT --reason TEXT --dry-run'
expect 'reopen 1 operation'
replace 'reopen ID' "reopen $id"
inline 'combctl operations reopen ID --reason TEXT'
replace 'show ID' "show $id"
inline 'combctl operations show ID'
expect reopened
inline 'combctl operations list --overdue'

until curl -s "$COMB_URL/health" | jq -e '.archive.state == "ok"' >/dev/null; do sleep 0.1; done
stop
replace '--from URL' "--from $HOME/bucket"
inline 'combctl verify --from URL'
inline 'combctl --data "$data" reindex'
