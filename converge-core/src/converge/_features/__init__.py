"""The built-in features, one folder each. docs/contributing/features.md says how to add one.

Every run imports the `__init__.py` of each, through its entry point. So that file only says what the feature is, and
the rest is imported on first use.
"""
