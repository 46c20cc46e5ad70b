"""Grants: for whom a task works, and what it may do. Nothing here does I/O.

- `limits` has the limits on the arguments of one call.
- `chain` has a grant, and the chain of grants that a task carries in its constraint `grants`.
- `rights` has the public view of such a chain.
- `accounts` says for which session or task the totals of a grant count.

`converge.coordination._grants` adds what needs the store: revocations, totals and refusals.
"""
