block archive-every-commit
expect '"state": "(snapshotting|ok)"'
