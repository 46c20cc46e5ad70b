"""Running work: the job that code belongs to, and how an agent gets its tasks. CONTRIBUTING.md has a map."""
