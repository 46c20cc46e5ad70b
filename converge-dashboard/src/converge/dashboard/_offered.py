"""The functions and agents that get a form and a path of their own."""

lazy from collections.abc import Iterable

lazy from converge.network.nodes import NodeRecord

_DECLARES = "declares:"  # begins the capability of a function with `by="guests"`


def offered_names(nodes: Iterable[NodeRecord]) -> list[str]:
    """Return the names that running agents offer or declare, sorted."""
    agents = [agent for node in nodes for agent in node.agents]
    names = {name.removeprefix(_DECLARES) for agent in agents for name in agent.capabilities}
    return sorted(names)
