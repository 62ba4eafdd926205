"""One module for each part of docs/reference."""
