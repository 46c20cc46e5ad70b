"""The processes that run plain task functions and isolated tools, and can be killed.

- In the runtime: `functions` sends the calls of task functions, and `executor` is the plugin that isolates all tools.
  The `pool` has a `worker` for each process, which one of the `backends` starts, on Linux through the `guard`.
- In such a process: `call_server` runs the calls, `remote` reaches the runtime, and `leftovers` cleans up between calls.
- Between the two: `frames` and `logs`.
- `reaper` ends a process with all that it has started. `children` offers that to plugins which start programs.

The kernel decides what runs where, in `converge.runtime._tools`. No hooks.
"""

from converge.plugins import Feature

feature = Feature()
