"""The tests of `AgentContract`, one file for each subject. Their names serve as documentation.

A *scenario* is one such test. An *inner agent* is one that a tool runs. A scenario that an adapter for 0.7 may fail
begins with `require_traits`.
"""
