start --data data
block policies-and-quotas
expect storedBytes
block previews
