"""The part `concurrency`."""
