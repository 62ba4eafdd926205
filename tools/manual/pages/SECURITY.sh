for number in 1 2 3 4; do block turn-on-tokens-and-tls $number; done
holds orders.eu '{"id": 4711}'
run 'COMB_TOKEN="$token" combctl push payments 1 || echo "status $?"'
expect '^status 4$'
run 'curl -s --cacert cert.pem -o /dev/null -w "%{http_code}" "$COMB_URL/api/v1/resources/queues"'
expect '^401$'
