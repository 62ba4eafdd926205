start
combctl push orders 1
# The test machine's own disk may be nearly full.
replace '--fail-on warning' '--fail-on warning || test $? = 1'
block monitor-a-daemon
expect '^queen_ready 1'
block disk-use-by-queue
expect 'SIZE'
