"""The times and the records of schedules.

- `times` is the `Schedule`, with its options: it says when a function is due. `misreadings` has its warnings.
- `record` is a schedule that a program has stored, and `runs` submits the tasks of those that are due.
- `overlap` says when a time is skipped, and logs that.
- `missed` records the times that got no task, until a person runs or dismisses them.
- `reader` reads the stored schedules and those of `App.every`.
"""
