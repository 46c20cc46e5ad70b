"""How core knows a task that a check of an `LLMAgent` has blocked. Tracing asks too, so this module imports nothing."""

BLOCKED = "converge.extensions.llm.Blocked"
"""The first error type, and the cause, of a task that a check has blocked.

Such a task is counted as "declined", since the state "blocked" is that of a task which waits for others. Its stored tag
says "failed", or the searches of 0.4 would miss it. Arrivals lose their cause, so it has a bucket, unlike a failure.
"""
