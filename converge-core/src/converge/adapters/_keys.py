"""`key_of`: the key of a call, for an adapter's own use."""

from converge.core.tools import ToolCall


def key_of(call: ToolCall) -> str:
    """Return the key of `call`, to find that call again or to derive another key from it.

    Reading `call.once_key` counts as a payment, and may stop the task. This does neither, so never pay with the result.
    """
    return call._once_key
