"""`AgentTraits`: what an agent with a model declares about itself."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NoReturn

from attrs import frozen

from converge.core._calls.tool_traits import ToolTraits


@frozen(kw_only=True)
class AgentTraits:
    """The value of `Agent.converge_traits`. Each default is the cautious one. A wrong type raises `TypeError`.

    Set it on the class, since `backtests`, `replaces_history`, `takes_objects` and `replace_model` are read before an
    agent is built.
    A durable `Worker` whose class sets it is the loop of an agent: a deploy may add or remove its hooks.
    An instance adds what depends on its options: `self.converge_traits = attrs.evolve(self.converge_traits, …)`.

    Unlike a workflow, the task of such a worker never waits for code that fits its journal; it fails.
    """

    backtests: bool = False
    """Whether each model call and each effect goes through `AgentSteps`, so that a backtest may run the agent."""
    records_instructions: bool = False
    """Whether it computes instructions in steps named `instructions`. A backtest must be told whether to run those."""
    replaces_history: bool | Callable[[Collection[object]], bool | None] = False
    """Whether the agent gets its history from a `Conversation`, so that a chat may edit that history.

    If that depends on the options, the class gives a function of their values, which returns None if it cannot tell.
    The instance then sets a bool.
    """
    takes_objects: bool = False
    """Whether the agent reads its task through `TaskInputs`. Callers then store the types of what they send."""
    hidden: Collection[str] = ()
    """The inputs that the agent keeps from its model. Converge keeps their values out of logs and errors."""
    hidden_advice: str = "rename that parameter"
    """Ends the error about a tool that has a parameter with the name of a hidden input."""
    list_tools: Callable[[], Iterable[ToolTraits]] = tuple
    """Returns the tools that are known without a task. It is called after `on_start`, as are the next two."""
    list_agents: Callable[[], Mapping[str, object]] = dict
    """Returns what `App.add` has returned for each agent that the model can ask, by name. `"*": None` is any agent."""
    list_warnings: Callable[[], Iterable[str]] = tuple
    """Returns warnings about the configuration. A run logs each once, however many replicas the agent has."""
    list_shared_servers: Callable[[], Iterable[str]] = tuple
    """Returns the names of the local MCP servers whose state its tasks would share, unless the program has allowed it.

    It is called before each attempt. If there is any, a task with a user or a session fails. See `LocalServers`.
    That failure advises the option `per="app"`, so give the adapter that option, and return no names if it is set.
    """
    list_tools_of: Callable[[Any], Iterable[ToolTraits]] = lambda _agent: ()
    """Takes an agent of the framework, and returns its tools. `App.add` checks the workflows among them."""
    replace_model: Callable[[Any, Any], Callable[[], None]] | None = None
    """For `Sandbox.replace_model`: takes an agent and a provider, and sends the agent's requests to that provider.

    It returns the function that undoes this.
    """
    defer_model_errors: Callable[[Any, str], Callable[[], None]] | None = None
    """For an agent whose start fails without an API key: takes an agent and its name, and lets only its calls fail.

    A sandbox calls it unless the test has replaced the model. It returns the function that undoes this.
    """

    def __attrs_post_init__(self) -> None:
        for name in ("backtests", "records_instructions", "takes_objects"):
            if type(getattr(self, name)) is not bool:
                self._reject(name, "True or False")
        if type(self.replaces_history) is not bool and not callable(self.replaces_history):
            self._reject("replaces_history", "True, False or a function")
        if isinstance(self.hidden, str) or not isinstance(self.hidden, Collection):
            self._reject("hidden", "a list of the names of inputs")
        if type(self.hidden_advice) is not str:
            self._reject("hidden_advice", "a text")
        for name in ("list_tools", "list_agents", "list_warnings", "list_shared_servers"):
            if not callable(getattr(self, name)):
                self._reject(name, "a function without parameters")
        if not callable(self.list_tools_of):
            self._reject("list_tools_of", "a function")
        for name in ("replace_model", "defer_model_errors"):
            if getattr(self, name) is not None and not callable(getattr(self, name)):
                self._reject(name, "a function or None")

    def _reject(self, name: str, expected: str) -> NoReturn:
        raise TypeError(f"AgentTraits: {name} must be {expected}, not {getattr(self, name)!r:.80}")


NO_TRAITS = AgentTraits()
"""The traits of an agent that declares none."""


def adapter_class(agent: object) -> type | None:
    """Return the first class in the ancestry of an agent, or of its class, that has declared traits.

    Its subclasses are a user's code.
    """
    own_class = agent if isinstance(agent, type) else type(agent)
    for kind in reversed(own_class.__mro__):
        if vars(kind).get("converge_traits", NO_TRAITS) is not NO_TRAITS:
            return kind
    return None
