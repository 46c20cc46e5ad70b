"""What `durable=True` does when its code does not fit a journal: it guesses what a deploy has changed, and goes on.

Released programs depend on these guesses, so they are frozen. A workflow never enters this folder, and is the answer
to any further corner case.

`run`, `replay`, `calls` and `order` extend the classes of the folder above. `sites` compares places in the source,
`detours` finds a way past a recorded fact, and `reach` says what keeps a cleanup from the place of its task.
"""
