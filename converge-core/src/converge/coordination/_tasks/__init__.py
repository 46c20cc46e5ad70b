"""The parts of `TaskManager`: tasks as the store keeps them, their cache and their state transitions.

To follow a write, read `moves`, `planner`, `record`, `writer` and `store`, in this order. The keys and *lanes* (sorted
indexes of keys) in the store are described in `converge.core._store.task_layout`.

Writing:

- `moves`: what callers ask for, as values. `batcher` collects those of one event loop for one commit.
- `planner`: checks a move, and turns it into a change of a record.
- `record`: the state machine of a task. `rules` parses its constraints.
- `writer`: commits changes by compare-and-set. `store` reads and writes the records.
- `companions`: other records that share the commit of a new task.

What one process knows:

- `cache`: follows the change feed, for the claims made here (`claims`) and the submitted objects (`mirror`).
- `lane_heads`: the first entries of the lanes. `ready` finds among them what an agent could claim.
- `timers`: when leases, pauses and deadlines are over. `write_times` dates the writes of other hosts.
- `terms`: the functions of the agents here. `hidden` has the inputs that their logs must not show.
- `result_waiters`: lets coroutines wait for results.

When a task may start:

- `admission`: gives out slots under the `limits` of a function. `loans` lets a task share its place with a subtask.
- `controls`: applies the pauses, limits and shares that operators have set.
- `poison_tasks`: keeps apart the tasks that may have killed a process.
- `session_queue`: the queue of a session. `if_busy` joins or replaces its tasks, and `joiners` notes who has joined.
- `maintenance`: ends pauses, leases and deadlines. `wakeups` makes parked tasks ready.

After a task has ended:

- `dependents`: releases, fails or cancels the tasks that are tied to it. `task_tree` finds subtasks and parents.
- `journal_seals`: keeps its worker from beginning further calls.
- `failures`: reports a final failure once.
- `retries`: submits it again. `runs` finds the tasks that do the same work.
- `chat_turns`: keeps a retry or a deletion from hiding a call from the thread of a chat.
- `deletion`: deletes it. `user_erasure` deletes all that belongs to one user.
- `progress`, `metric_labels`, `function_stats`: count tasks, for `TaskManager.progress`, a process's metrics, and the whole store.
"""
