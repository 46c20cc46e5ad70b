"""The work behind `Sweeper.step`, which deletes what has expired in steps whose cost does not grow with the store.

- `sweep`: gives each job its turn. A `Job` is a generator that goes through one lane of tasks or one kind of records.
- `allowance`: what one step may read.
- `times`: the key of the record that says how long each kind is kept.
- `tasks`: the jobs for ended tasks.
- `records`: the jobs for all other kinds of records. `notes` spares them the download of a chat's files.
- `late_writes`: the job for what workers have stored for tasks that were forgotten meanwhile.

A worker's first pass runs at full speed. Later passes slow down while they find nothing to delete, so among 100,000
sleeping workflows a record may outlast its time by hours.
"""
