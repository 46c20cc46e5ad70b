"""What the adapters of other frameworks share, besides the guard."""
