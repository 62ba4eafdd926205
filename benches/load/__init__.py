"""Behaviour under continuous load."""
