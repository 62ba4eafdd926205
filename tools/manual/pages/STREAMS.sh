start --data data
block run-a-cycle
