"""`converge run`: the processes of a run, started, watched and restarted.

- `launch` loads the configuration, and takes over the signals. `runs` leases the identities of the run in its store.
- `supervisor` runs the agents here or in child processes, which begin in `start_child` and go on in `child`.
- `reports` collects the health of those processes, and `dashboard` starts that server beside them.
- `restarts` counts the deaths of a run that something else restarts.
- `garbage` pauses the garbage collector of a busy process.
"""
