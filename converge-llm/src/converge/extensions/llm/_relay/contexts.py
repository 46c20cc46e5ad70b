"""What frameworks pass to a tool beside the model's arguments. It differs in each run, so it identifies no call."""

import re
from typing import Final
lazy from inspect import BoundArguments

# The names of classes, by the package that defines them. CrewAI passes nothing but the tool itself, as `self`.
_CONTEXTS: Final = {
    "ag2": ("ConversationContext",),
    "agent_framework": ("FunctionInvocationContext",),
    "agents": ("RunContextWrapper", "ToolContext"),
    "agno": ("Agent", "FunctionCall", "RunContext", "Team"),
    "autogen": ("ContextVariables", "ConversationContext"),
    "autogen_core": ("CancellationToken",),
    "crewai": ("BaseTool",),
    "fastmcp": ("Context",),
    "google.adk": ("InvocationContext", "ReadonlyContext", "ToolContext"),
    "haystack": ("State",),
    "langchain_core": ("BaseCallbackManager", "BaseRunManager", "BaseTool"),
    "langgraph": ("BaseStore", "Runtime", "ToolRuntime"),
    "mcp": ("Context", "RequestContext", "ServerRequestContext"),
    "pydantic_ai": ("RunContext",),
    "semantic_kernel": ("Kernel",),
    "strands": ("Agent", "ToolContext"),
    "workflows.context.context": ("Context",),  # LlamaIndex; many projects have a `workflows` of their own
}
_WHOLE_GRAPH_STATE: Final = re.compile(r"\bInjectedState\b(?!\(| object)")  # `InjectedState("user")` is one value
_CONFIG: Final = re.compile(r"\bRunnableConfig\b")
_PREFIXES_OF_RUN: Final = ("__", "checkpoint_", "thread_id")  # LangGraph's entries in `configurable`


def is_context(value: object) -> bool:
    """Return whether the class of `value`, or one of its bases, is a framework's context."""
    for base in type(value).__mro__:
        prefixes = tuple(f"{package}." for package, names in _CONTEXTS.items() if base.__name__ in names)
        if f"{base.__module__}.".startswith(prefixes):
            return True
    return False


def without_contexts(call: BoundArguments) -> dict[str, object]:
    """Return the other arguments. LangChain's config and state are dicts, so only their type hints reveal them."""
    arguments: dict[str, object] = {}
    for name, value in call.arguments.items():
        hint = str(call.signature.parameters[name].annotation)
        if is_context(value) or _WHOLE_GRAPH_STATE.search(hint):
            continue
        if isinstance(value, dict) and _CONFIG.search(hint):
            settings = value.get("configurable", {})
            arguments[name] = {key: item for key, item in settings.items() if not key.startswith(_PREFIXES_OF_RUN)}
        else:
            arguments[name] = value
    return arguments
