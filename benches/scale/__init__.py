"""Large amounts of stored data."""
