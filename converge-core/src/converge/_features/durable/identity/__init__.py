"""The part `identity`."""
