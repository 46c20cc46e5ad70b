"""Sessions: tasks that run one after the other, and what they leave to the next.

- `history` loads and saves the state of a session, and `unfinished_turns` reads the turns that saved none.
- `replacements` are the tasks that replace a history, as after an edit. `kept_turns` reads what such an edit keeps.
- `rewinds` finds the saved state to which an edit goes back.
- `notes` are records beside a history, whose keys are in `note_layout`. `user_facts` is one of them.
- `snapshots` keeps old histories for backtests, and `user_sessions` lists the sessions of each user for an erasure.
"""
