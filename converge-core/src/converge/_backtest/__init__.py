"""Backtests: a new program does finished tasks again, and what it does is compared with what happened.

The store of the deployment is only read. The program's workflows and model agents run on a *scratch* store in memory.
Each step, tool, event and approval gets the outcome of the recorded call with the same name and arguments.

- A *trial* is the test of one chosen task. It has a *rerun* of that task, and one of each subtask that is a workflow or
  belongs to a model agent.
- A *lookup* is a call of a tool with `read_only=True`. A *live* name is one that the user has allowed to run.
- A *prompt part* is a lookup of a tool with `part_of_prompt=True`. It runs even if its outcome is recorded.

The files, in the order of their use:

- `runner` is what `converge backtest` calls. No run of a deployment imports this folder.
- `isolation` installs the `guards`, `workers` starts the program's agents, and `selection` chooses the tasks.
- `past` reads a finished task, and `histories` rebuilds what a turn of a chat has seen.
- `trial` holds the findings. `rerun` answers the calls, with `matcher` and `race_order`, and `scratch` runs its task.
- `equal_calls` says which calls are the same, and `term_changes` compares hooks and waits. `remember_calls` answers
  the calls that store other facts.
- `model_calls` decides which requests are sent. `call_texts` words a call, and `verdicts` judges a trial.

The workflow engine knows only `converge.app._workflows.attempt.interceptor`.

A task is skipped, with its reason, mainly if:

- a guard has stopped it, or its agent does not declare `backtests`;
- its agent has a tool that the vendor runs, or one of Pydantic AI with `durable=False`, and that tool is not live;
- its workflow has restarted, uses another task's handle, reads its session's state, or raises `Retry`;
- a check or `summarize` has changed or has no recorded result, and is not live;
- a time limit or repeated crashes have ended it;
- a subtask or an earlier turn that it needs has been deleted;
- the backtest's budget is used up, or the model gives no reply.
"""
