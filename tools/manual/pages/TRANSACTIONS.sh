start --data data
block transactions
block positions
