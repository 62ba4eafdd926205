"""Comb against other queues."""
