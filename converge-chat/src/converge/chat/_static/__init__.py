"""The chat page, in plain JavaScript."""
