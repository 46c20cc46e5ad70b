"""Durable tasks: a body is run again from its start, and a journal answers the calls that have ended.

- What users call: `steps` with their `tries`, `journal` (also `sleep`, `receive`, `changed`, `restart`), `subtasks`,
  `waits` and `decisions`. `recording` has what the rest of an app calls.
- One attempt: `running` drives it, `replay` answers its calls, and `writer` stores them.
- Which call is which: `identity` and `defaults`; by its place in the code, `source`, `syntax`, `sites` and `blocks`.
- Concurrency: `body`, `branches`, `timers`, `loop_events` and `idleness`; `facts`, `order` and `held` keep the order.
- After a deploy: `changes`, `detours` and `reach`. After a failure or a cancel: `failures`, `undos` and `cleanup`.

The stored journal belongs to the kernel, as retries and events read it: `converge.coordination._journal`. No hooks.
"""

from converge.plugins import Feature

feature = Feature()
