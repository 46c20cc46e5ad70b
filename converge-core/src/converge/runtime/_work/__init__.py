"""Running work: the job that code belongs to, and how an agent gets its tasks.

docs/contributing/architecture.md has a map.

- A worker's *job* (`Attempt`) is one attempt at a task, and ends in a decision, its result. A job, or a claim, is
  *lost* when the agent no longer holds the task, as after a timeout or a cancellation.
- If every job of a worker awaited a subtask for the same worker, no slot would be left for those subtasks. So a waiting
  job *lends* its slot, and an awaited task *borrows* it.
- An *offer* is a pending task that is kept from other workers for a moment, so that they do not race for it. An *award*
  is a task that was given to an agent without a claim of its own.
- Short tasks are *claimed ahead*: before the worker has a free slot for them.
- A store may send *notices* of writes, which say that a task may have become ready.
"""
