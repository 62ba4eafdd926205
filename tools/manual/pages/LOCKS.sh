start --data data
block locks-and-semaphores
