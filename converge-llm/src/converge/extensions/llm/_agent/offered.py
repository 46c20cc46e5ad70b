"""What the model of a run's agent may decide when `decisions` is not set."""

import re

from converge.extensions.llm._agent.decisions import DEFAULT_DECISIONS
lazy from converge.extensions.llm._agent.host import Host


def named_decisions(agent: Host, instructions: str) -> frozenset[str]:
    """Return the decisions that count as offered only because the fixed `instructions` of `agent` name them."""
    if not _needs_offers(agent):
        return frozenset()
    return DEFAULT_DECISIONS.intersection(re.findall(r"\w+", instructions))


def is_withheld(agent: Host, instructions: str, name: str) -> bool:
    """Return whether the rules of `agent` allow the decision `name` by default, although nothing offers it."""
    if name not in DEFAULT_DECISIONS or not _needs_offers(agent):
        return False
    return name not in named_decisions(agent, instructions)


def _needs_offers(agent: Host) -> bool:
    # An agent in a bare `AgentRuntime` has no colleagues, and keeps the default of `DecisionRules`.
    return agent.rules.allowed is None and agent._find_colleague is not None
