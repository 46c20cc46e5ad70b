"""The agent: its loop, prompts, replies, budget and memory.

A *talk* (`Talk`) is one conversation with the model, about a task or a message. In each *round* the model replies once.
Streams and the public API call the number of a round `turn`. A decision that reports, fails or releases a task is the
talk's *ending*. The *mail* is the talks about messages, and about pending tasks if the model chooses among them.

A *specialist* is another agent to which the model may hand off its task and its session. The *calls in a row* are the
model calls for one task, or else those since the last task or message from outside. Their limit stops loops.
"""
