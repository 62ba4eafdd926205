block memory
expect 'memory limit'
