"""Tells operators when a vendor keeps an agent from working.

The reasons leave out the vendor's own words, which the log has: those may quote a key, and differ from call to call.

If the vendor's server only hangs, its outage counts from the first call that times out.
"""

from converge.app import report_blocked
from converge.extensions.llm._guard.pauses import MAX_PAUSE_SEC
from converge.extensions.llm._providers.failures.vendor_errors import has_no_credit
from converge.extensions.llm.errors import BadReply, KeyMissing, Overloaded, ProviderTimeout, RateLimited, Rejected
lazy from converge.core.agent import Agent
lazy from converge.extensions.llm.errors import ProviderError


def report_call(agent: Agent | None = None) -> None:
    """Report that a call begins. If the last one has failed, the outage goes on for as long as this one is silent."""
    report_blocked(None, agent=agent, _model_call="begun")


def report_outage(failure: ProviderError | None, agent: Agent | None = None) -> None:
    """Report `failure`, unless other requests may well succeed."""
    if failure is None or failure._fault == "request":
        return
    status = f" (HTTP {failure.status})" if failure.status else ""
    is_temporary = False
    if has_no_credit(failure):
        reason = f"its account with the model's vendor has no credit left{status}; add credit"
    elif isinstance(failure, KeyMissing):
        reason = "it has no API key for its model; set one, and restart the run"
    elif failure._fault == "key" or failure.status in (401, 403):
        reason = f"the model's vendor refuses its API key{status}; check the key and its permissions"
    elif failure._fault == "model" or failure.status == 404:
        reason = f"the vendor does not know its model{status}; check the model's name and the base URL"
    elif isinstance(failure, Rejected) or failure._fault == "reply":
        return
    else:
        reason = _temporary_reason(failure) + status
        is_temporary = True
    wait_sec = getattr(failure, "retry_after", None)
    is_long = isinstance(wait_sec, int | float) and wait_sec > MAX_PAUSE_SEC
    for_sec = wait_sec if is_long else None
    report_blocked(reason, for_sec=for_sec, is_temporary=is_temporary, agent=agent, _model_call="failed")


def _temporary_reason(failure: ProviderError) -> str:
    if isinstance(failure, RateLimited):
        return "it has reached the rate limit of the model's vendor"
    if isinstance(failure, Overloaded):
        return "the model's vendor is overloaded or cannot be reached"
    if isinstance(failure, ProviderTimeout):
        return "its model calls time out"
    if isinstance(failure, BadReply):
        return "the replies of its model break off or cannot be read"
    return "its model calls fail"
