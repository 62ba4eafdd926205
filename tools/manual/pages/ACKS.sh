start --data data
block acknowledge-a-batch
