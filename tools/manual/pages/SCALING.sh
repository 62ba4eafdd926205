omit set-up-a-deployment 1 "it needs six hosts; tools/combctl/tests/offline/shards runs these commands"

replace 'shards trial comb-shards' 'shards trial comb-shards --port 0 --json >trial.json &'
block try-it 1
until [ -s trial.json ]; do
    kill -0 $!
    sleep 0.1
done
COMB_URL="$(jq -r '.shards[1].url' trial.json)"
block try-it 2
expect 'orders +on the shards 0, 1, 2, 3'
holds orders '{"total": 5}' --partition ca
