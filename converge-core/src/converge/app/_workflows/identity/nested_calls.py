"""Whether a *nested call*, which is a tool call inside another, has a key of its own.

It has if the task's journal follows the rule `OWN_KEYS`. Otherwise its step is found by its place.
"""

from converge.coordination._attachments import attachment_key
from converge.core._migrations.journal_rules import OWN_KEYS
lazy from converge.app._workflows.attempt.journal_writer import JournalWriter


def separates_nested_keys(writer: JournalWriter) -> bool:
    """Return whether the nested calls of the task get separate keys. It blocks, and changes nothing."""
    if writer.log.follows(OWN_KEYS):
        return True
    # The attachment says that the task has used such keys. A page without the rule may have come later.
    return writer.tasks.store.get(attachment_key(writer.attempt.task, "own-keys")) is not None


def settle_keys(writer: JournalWriter) -> bool:
    """Like `separates_nested_keys`, before a nested call runs. The answer holds for the rest of the attempt."""
    if writer.separates_nested_keys is None:
        writer.separates_nested_keys = separates_nested_keys(writer)
    return writer.separates_nested_keys
