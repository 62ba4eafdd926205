"""One build against another."""
