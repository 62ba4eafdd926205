block encrypt-messages-at-rest
run 'grep -rlF \"card\" /var/lib/comb/data || echo "status $?"'
expect '^status 1$'
block rotation 1
block rotation 2
expect 'needed +payments'
holds payments '{"card": "4242"}'
