"""Open tasks whose code a deploy has changed.

- `dry_run`: tries the new code on a journal, without effects. `mismatch` says what differs.
- `check`: does so for all open tasks, for `converge check`. `offers` finds the tasks that no agent would take.
- `change_markers`: the answers of `changed`.
- `stored_values`: gives the body the same values in each replay, also if their classes have changed.
- `set_order`: gives their sets one order.
"""
