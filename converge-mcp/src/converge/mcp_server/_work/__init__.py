"""`converge work` and `converge fence`: coding agents as members of a pool (docs/reference/coding-agents.md)."""
