start --data data
block defaults-that-surprise
curl -fsS "$COMB_URL/api/v1/push" -d '{"items": [{"queue": "jobs", "payload": "early-job"}]}'
block defaults-that-surprise 2
expect early-job
