start --data data
block defaults-that-surprise
