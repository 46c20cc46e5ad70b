"""Counting tasks.

- `progress`: for `TaskManager.progress`.
- `metric_labels`: for the metrics of one process.
- `function_stats`: by function, for the whole store.
"""
