"""When a task may start.

- `admission`: gives out permits under the `limits` of a function. `loans` lets a task share its place with a subtask.
- `controls`: applies the pauses, limits and shares that operators have set.
- `poison_tasks`: keeps apart the tasks that may have killed a process.
- `session_queue`: the queue of a session. `if_busy` joins or replaces its tasks, and `joiners` notes who has joined.
- `taken_tasks`: for how long a task that was ended from outside keeps its turn and its permit.
- `turn_kinds`: stores the kind of an agent's journal with the claim of a turn.
- `maintenance`: ends pauses, leases and deadlines. `wakeups` makes parked tasks ready.
"""
