start --data data
block key-value-state
block update-a-value-safely
block count-once
expect 19.99
block count-once
expect kv_precondition
