"""The part `attempt`."""
