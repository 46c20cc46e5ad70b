"""How core knows a task that is declined. Tracing asks too, so this module imports nothing."""

BLOCKED = "converge.extensions.llm.Blocked"
"""The first error type, and the cause, of a task that a check has blocked, or whose user's budget is used up.

Such a task is counted as "declined", since the state "blocked" is that of a task which waits for others. Its stored tag
says "failed". Arrivals lose their cause, so it has a bucket, unlike a failure.
"""

USER_OVER_BUDGET = "converge.extensions.llm._budgets.share.UserOverBudget"
"""An error type that declines a task wherever it is in the list, since steps and subtasks share the budget."""

LIMIT_REACHED = "You have reached your limit for now. Please try again later."
"""The reason of such a task. A chat shows it to the user."""
