"""The tests of `AgentContract`, one file for each subject. Their names serve as documentation.

A *scenario* is one such test. An *inner agent* is one that a tool runs.
"""
