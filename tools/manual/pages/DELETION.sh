start --data data --config blocks/erase.1.toml
combctl push orders '"personal-data"' --partition customer-42
combctl push orders 1 --partition customer-43
combctl kv put carts customer-42/cart '"personal-data"' --forever
grep -rq personal-data data
for number in 1 2 3; do block erase-a-customer $number; done
run 'grep -rl personal-data data || echo "status $?"'
expect '^status 1$'
holds orders 1
block free-the-space-now
