# Starts the restored directory, checks its orders, and removes it.
restored() {
    block restore 4
    ready
    holds orders "$1"
    stop
    rm -r "$data-restored"
}

block back-up-and-restore
block turn-on-the-archive 1
ready
combctl push orders 1
block make-a-backup
combctl push orders 2
until curl -s "$COMB_URL/health" | jq -e '.archive.state == "ok"' >/dev/null; do sleep 0.1; done
block turn-on-the-archive 2
stop
block restore 1
restored 1
block restore 2
restored '1 2'

# A queue is deleted by mistake.
block keep-a-recovery-window
ready
combctl push orders 3
sleep 0.1
replace 2026-12-24T23:07:00Z "$(date -u +%FT%T.%3NZ)"
sleep 0.1
combctl queues delete orders --yes
stop
block restore 3
start --data "$data"
block recover-one-queue
holds orders '1 2 3'
stop
restored '1 2 3'

# A cursor frame is corrupt, and a message follows it.
rm -r "$data"
start --data "$data"
combctl push orders 1
combctl queues configure corrupt-here retryLimit=1
combctl push orders 2
sleep 0.5
kill -9 $!
wait
IFS=: read -r file position _ < <(grep -rabo corrupt-here "$data")
printf X | dd of="$file" bs=1 seek="$position" conv=notrunc status=none
replace 'salvage "$data-saved"' 'salvage "$data-saved" || echo "status $?"'
block salvage 1
expect '^status 1$'
block salvage 2
holds orders '1 2'

# A member with two unfinished orders under a contract is the only survivor.
combctl contracts set orders billing requiredEffect=charged
stop
data="$data-saved"
combctl --data "$data" cluster init --address "127.0.0.1:${ports[1]}" --yes
block a-cluster-has-lost-its-majority
start --data "$data-restored"
id="$(curl -fsS "$COMB_URL/api/v1/pop/queue/orders?consumerGroup=billing" | jq -r '.messages[0].operation.id')"
block work-under-a-contract
block work-under-a-contract 2
run 'combctl operations show "$id"'
expect 'cancelled before the restore'
combctl operations list --state indeterminate --json | jq -e 'length == 0'
block going-back-without-a-restore
expect 'cause: declared'
