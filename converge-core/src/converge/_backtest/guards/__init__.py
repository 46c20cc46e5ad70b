"""What keeps a program from acting in a backtest, for the rest of this process's life.

A backtest owns its process. So these files replace functions of Python, of libraries and of Converge itself, and no run
of a deployment pays for a guard.

The *origin* of running code is the trial whose body has led to it. Code without one is not guarded: imports, set-up,
the evaluator, and the calls that a rerun performs. Only the stores are closed to that code too.

- `origins` finds the origin, and refuses. `hand_overs` passes it on to threads, queues and asyncio tasks.
- `connections` refuses connections, processes, models and writes to SQLite. `task_hooks` makes `around_task` a part.
- `direct_calls` refuses tools, steps and task functions that a body calls as plain functions, with `entry_check`.
- `stores` gives every app the scratch store, and refuses writes to any other.
- `logs` keeps log records from the program's handlers.

Work that outlives a body is refused too. If that happens within 2 seconds of the body's end, the task is skipped. The
stores that a program opens itself, and the `sqlite3` files that a body opens, can only be read: a task that writes to
them is skipped, and set-up code gets an error.
"""
