"""What a model is told of earlier turns. An `Exchange` is one request with its answer.

- `exchanges` cuts a list of them to a window, and `summary` chooses those that a summary replaces.
- `unfinished` words the turns that were stopped or have failed, and `given` reads a history that a client keeps.
- `replacement` checks a history that replaces that of a session, and `rewind` words what stays of an edited chat.
- `files` stores attachments beside the history, which holds only texts.
- `history` joins these for one task, of `LLMAgent` or of an adapter.
"""
