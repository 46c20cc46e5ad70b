"""The part `deploys`."""
