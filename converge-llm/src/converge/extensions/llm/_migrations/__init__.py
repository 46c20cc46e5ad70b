"""All that converge-llm knows of the forms that earlier releases have stored. No other module of it names a release.

- `cleared_rounds`: the results that a long task of 0.7 has cleared without a summary.
- `recordings`: the requests in the files of `RecordingProvider`.
- `relay_results`: the results that `once` of 0.4 has stored.
- `state_values`: the kept fields, changes and results that the adapters of 0.9 have stored.

The other differences between journals are listed in core's `_migrations.journal_rules`. Besides, the session of a
handoff that 0.3 has stored has no `agent`.
"""
