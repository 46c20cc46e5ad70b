"""A model's API for one task. `block` opens it, `server` speaks HTTP, `calls` answers, and `tools` has `once`."""
