start --data data
block ephemeral-queues
block options
expect dropOldest
