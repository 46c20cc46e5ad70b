"""The part `api`."""
