"""Whether all providers between an agent and its vendor are Converge's own."""

from typing import Final

from converge.extensions.llm._providers.recording import RecordingProvider
from converge.extensions.llm._providers.replacement import Replacement
from converge.extensions.llm._providers.retries import FallbackProvider, RetryingProvider
from converge.extensions.llm._providers.vendor import VendorProvider

_OWN_MODULES: Final = f"{__package__}."


def is_own_chain(provider: object) -> bool:
    """Return whether `provider` is our own for a vendor, or wraps only such providers. A scripted one is not.

    Only such a chain gets an `AnswerWithCalls`. A user's wrapper or subclass may redact the texts of the messages, or
    cache replies by those texts, and would miss the calls.
    """
    is_own_class = type(provider).__module__.startswith(_OWN_MODULES)
    if not is_own_class or not vars(provider).keys().isdisjoint(("complete", "stream")):
        return False
    if isinstance(provider, FallbackProvider):
        return all(map(is_own_chain, provider.providers))
    if isinstance(provider, RetryingProvider | RecordingProvider):
        # A replay has to make the requests of its recording, such as a second one after a rejection.
        return provider.provider is None or is_own_chain(provider.provider)
    if isinstance(provider, Replacement):
        return is_own_chain(provider.replying)
    return isinstance(provider, VendorProvider)
