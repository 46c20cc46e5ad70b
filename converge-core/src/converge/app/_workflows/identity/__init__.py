"""Which entry of the journal a call belongs to.

- `call_identity`: matches a call by its name, and its key or arguments.
- `equal_calls`: chooses among the entries of equal calls.
- `added_defaults`: still finds the call after a deploy has added a parameter or a field.
- `call_sites`: where a call stands in the user's code. `syntax` reads that code.
- `tracers`: looks through the wrappers of Datadog and its like.
- `nested_calls`: the keys of the calls inside an agent's tool.
- `call_terms`: what else a backtest has to know of a call.
"""
