"""What a program calls to reach a running task. `converge.coordination._streams` stores the items and events.

- `handles` has `emit`, and what `Handle.stream`, `send` and `ask` do.
- `repeats` keeps a parent that runs again from sending its events twice.
"""
