"""The usage ledger: what model calls have cost. No call has a record of its own; each adds to three books.

- `records` has the keys and the form of those books, and of the index by which a bill finds one tenant's records.
- `writer` adds the charges of one process, in commits that the process makes anyway.
- `reader` sums them up for bills, for agents and for tasks.
- `old_records` folds old records, so that restarts do not slow a read.
- `erasure` takes a user's name off them.
"""
