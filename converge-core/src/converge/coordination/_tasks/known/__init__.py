"""What one process knows of the tasks in the store.

- `cache`: follows the change feed, for the claims made here (`claims`) and the submitted objects (`mirror`).
- `lane_heads`: the first entries of the lanes. `ready` finds among them what an agent could claim.
- `timers`: when leases, pauses and deadlines are over. `write_times` dates the writes of other hosts.
- `terms`: the functions of the agents here. `hidden` has the inputs that their logs must not show.
- `result_waiters`: lets coroutines wait for results.
"""
