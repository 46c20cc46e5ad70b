"""What lets a model work through hundreds of calls, as pure logic. docs/reference/long-tasks.md has the rules.

The journal has each result whole. The *room* is the number of bytes that a prompt, or a part of it, may take.

- `transcript` holds the `rounds` of a talk, and fits them into a prompt.
- `cut_results` keeps only the start and the end of a long result. The model gets the rest from the built-in tool in
  `reader`.
- In a job, the `old_rounds` are replaced by a `summary`. Any other talk drops them from a prompt that they do not fit
  into, and says so. Either way, their `instructions` stay, and `effects` lists their calls, except for those of tools
  with `read_only=True`.
- `repeats` says when a failed call may be made again, `together` which calls run at the same time, and `loops` when a
  model gets no further.
- `choices` is the record of all that with each reply. `limits` has the defaults of `long_tasks=True`.

All of this applies to tasks, and not to the answer to a message, or to a subclass that overrides `decide`. With
`long_tasks`, the room is shared out as follows:

- A prompt may fill the context, less the reply, at three bytes for a token, and never exceeds `max_prompt_bytes`.
- The earlier turns of a session may take a quarter of the prompt.
- After a summary, the latest rounds stay verbatim in up to a fifth of the remaining room.

A deploy may add or remove `long_tasks` or `read_only` while tasks are open. Removing `long_tasks` lowers the default
limit on model calls, and so fails the open tasks that are beyond it.
"""
