"""What the body of a workflow calls, and what other code calls on a workflow.

- `steps`: `@app.step`. `step_retries` says when a failed step is tried again.
- `journal`: `Journal`, through which each step runs, and `sleep`, `receive`, `changed` and `restart`.
- `waits`: the waits for a time, an event or an approval.
- `subtasks`: the handle of a task that the body submits.
- `handle_calls`: what the body does with the handles of other tasks.
- `client_calls`: what the rest of an app asks of the body that calls it.
- `decisions`: executes an agent's decision, such as a tool call, as a step.
- `session_turn`: what an agent shows of its work. `session_access` reads and saves its session.
- `shown_calls`: what a workflow shows of its agents and steps.
- `queries`: `set_state` and `answer`. `state_writer` stores the state.
- `answers`: makes a restart wait for the replies. `dropped_changes` finds those that a restart would make untrue.
"""
