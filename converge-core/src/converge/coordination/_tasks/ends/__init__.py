"""The part `ends`."""
