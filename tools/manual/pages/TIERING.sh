block keep-old-messages-in-the-archive
ready
combctl push orders 1
until curl -s "$COMB_URL/health" | jq -e '.archive.state == "ok"' >/dev/null; do sleep 0.1; done
block checks
block backups-and-restores
test -f backup/comb-monday/SUPERBLOCK
