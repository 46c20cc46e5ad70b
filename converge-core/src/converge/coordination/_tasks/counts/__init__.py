"""The part `counts`."""
