"""The part `starts`."""
