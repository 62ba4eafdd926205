"""One build against another, or against a record."""
