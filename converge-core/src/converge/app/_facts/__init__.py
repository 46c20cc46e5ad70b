"""Facts about a user, which outlast that user's chats.

`functions` has `recall` and `remember`, and their tool plugins. An `LLMAgent` calls `recall` itself; see its `job`.
`converge.coordination._sessions.user_facts` stores the facts.
"""
