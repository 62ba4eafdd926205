# psql prints prepared query results: one queue without messages. tools/referee/migration.py uses a real broker.
replace 'combctl migrate' "combctl migrate --psql '$ROOT/tools/combctl/tests/offline/live/psql.sh'"
echo '{"id": "q", "name": "orders", "options": {"leaseTime": 77}}' >queues
touch groups omissions partitions segments
start
block cut-over 1
expect 'Copied 0 messages and moved 0 positions'
combctl queues show orders --json | jq -e '.options.leaseTime == 77'
inline 'combctl groups list'

echo '{"id": "1", "queue": "orders", "partition": "eu", "payload": 7}' >dead.ndjson
block cut-over 2
holds orders 7
