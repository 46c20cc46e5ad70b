"""Where a tool or a function runs, and under which limits. The processes themselves are a feature."""
