"""A digest of a program's function, by which a backtest tells whether the recorded result of that function holds.

The digest is made of a *description*: nested lists that say what the function does, and nothing of where it stands.

- `source` finds the syntax tree of a function, and the variables of its module.
- `constants` describes plain values.
- `digest` describes the function, with the constants and the other functions of the program that it uses.

Journals store these digests. Any change of a description makes a backtest skip all tasks that were recorded before, so
such a change needs a new field in the journal.

A description includes the prompt and the model of any agent that the function asks. It ignores comments, docstrings and
type hints.
"""
