"""Facts about a user, which outlast that user's chats.

- `functions` has `recall` and `remember`, and their tool plugins.
- `stored` reads and changes the record of one user.

Retention and `forget --user` belong to the kernel, so that record's key is in `converge.coordination._sessions.note_layout`.
An `LLMAgent` calls `recall` itself; see its `job`. No hooks.
"""

from converge.plugins import Feature

feature = Feature()
