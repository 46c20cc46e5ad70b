"""Workflows: a body is run again from its start, and a journal answers the calls that have ended.

- What users call: `steps` with their `tries`, `journal` (also `sleep`, `receive`, `changed`, `restart`), `subtasks`,
  `waits` and `decisions`. `recording` has what the rest of an app calls, and `turn` what an agent shows of its work.
- Other tasks and callers: `others`; `talking` has `set_state` and `answer`, and `state` stores the former.
- One attempt: `running` plans it, `run` drives the body, `replay` answers its calls, and `writer` stores them.
  `quiet` keeps a replay out of the log.
- Which call is which: `identity` and `defaults`; where it stands in the code, `source` and `syntax`.
- Concurrency: `body`, `branches`, `timers`, `loop_events` and `idleness`; `facts`, `order` and `held` keep the order.
- After a deploy: `fit` tries the new code, for a worker or for `check`; `misfit` says what differs; `changes`.
- After a failure or a cancel: `failures`, `undos`, `cleanup`, `running_steps`, `compensations` and `compensating`.

The folder `lenient` has the frozen rules of `durable=True`. The stored journal belongs to the kernel, as retries and
events read it: `converge.coordination._journal`. No hooks.
"""

from converge.plugins import Feature

feature = Feature()
