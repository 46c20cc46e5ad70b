"""Which text of a graph goes into the stream of its task, and when."""

from typing import Any
lazy from collections.abc import Mapping

from attrs import frozen
from langchain_core.messages import AIMessage
lazy from langchain_core.messages import BaseMessage

from converge.langgraph._middleware import checks_replies, model_node_of
from converge.langgraph._model_calls.replies import cited_passages
from converge.langgraph._state.turn import added_messages, last_reply, messages_in
from converge.langgraph._values import answers_with_reply
from converge.runtime.errors import ConfigError
lazy from converge.langgraph._model_calls.request import GraphGuard
lazy from converge.langgraph._values import Graph


@frozen(kw_only=True)
class Streaming:
    """How a graph streams, given its option `live`."""

    live_nodes: frozenset[str]
    """The top-level nodes whose model calls are in the stream."""
    is_prebuilt: bool
    holds_text: bool
    """Whether those calls come without their text, and the checked answer follows."""
    shows_node_replies: bool
    """Whether the reply that another node returns in `messages` is streamed."""
    may_be_unchecked: bool
    """Whether a stream may have text that the graph would have blocked or changed."""

    @classmethod
    def of(cls, graph: Graph, live: object) -> Streaming:
        """Return how `graph` streams.

        Raises `ConfigError` unless `live` is a bool, or a list of nodes that can stream.
        """
        model_node = model_node_of(graph)
        is_prebuilt = model_node is not None
        has_checks = is_prebuilt and checks_replies(graph)
        can_stream = [model_node] if model_node else _nodes_without_tools(graph)
        named = _named_nodes(live, can_stream)
        return cls(
            live_nodes=frozenset(can_stream if is_prebuilt else named),
            is_prebuilt=is_prebuilt,
            holds_text=has_checks and not named,
            shows_node_replies=not is_prebuilt and answers_with_reply(graph),
            may_be_unchecked=has_checks if is_prebuilt else bool(named),
        )

    def live_node_of(self, metadata: Mapping[str, Any]) -> str | None:
        """Return the top-level node that streams the model call with this `metadata`, or None if none does."""
        node = _nodes_around(metadata)[0]
        return node if node in self.live_nodes and self.may_answer(metadata) else None

    def may_answer(self, metadata: Mapping[str, Any]) -> bool:
        """Return False if the model call with this `metadata` is known to be no part of the answer.

        The model of a middleware or a hook, or of a graph that it runs, sums up or judges.
        """
        path = _nodes_around(metadata)
        if self.is_prebuilt:
            return len(path) == 1 and path[0] in self.live_nodes
        is_in_agent = metadata.get("ls_integration") == "langchain_create_agent"
        return not is_in_agent or path[-1] == "model"


def _nodes_around(metadata: Mapping[str, Any]) -> list[str]:
    """Return the names of the nodes that enclose a call, the top-level one first."""
    namespace = metadata.get("langgraph_checkpoint_ns", "")
    return [part.partition(":")[0] for part in namespace.split("|")]


def _nodes_without_tools(graph: Graph) -> list[str]:
    names = [name for name, node in graph.nodes.items() if not hasattr(node.bound, "tools_by_name")]
    return [name for name in names if not name.startswith("__")]


def _named_nodes(live: object, can_stream: list[str]) -> list[str]:
    if isinstance(live, bool):
        return can_stream if live else []
    if not isinstance(live, list | tuple):
        raise ConfigError("live", f'{live!r:.80} must be True, False or a list of nodes, such as ["answer"]')
    for name in live:
        if name not in can_stream:
            raise ConfigError("live", f"{name!r:.80} is no node that can stream; choose from {', '.join(can_stream)}")
    return [*live]


class NodeReplies:
    """Streams the replies that the top-level nodes of one run return in `messages`."""

    def __init__(self, guard: GraphGuard) -> None:
        self._guard = guard
        self._messages: list[BaseMessage] = []  # of the latest state
        self._returned: list[tuple[str, str]] = []  # each node and its reply, since that state
        self._shown: tuple[BaseMessage, int] | None = None  # the latest reply, and its number in the stream

    def note_update(self, update: Mapping[str, object]) -> None:
        """Take what nodes have returned, by their names. A subgraph returns its drafts too, so only the last counts."""
        for node, writes in update.items():
            parts = writes if isinstance(writes, list) else [writes]
            reply = last_reply([message for part in parts for message in messages_in(part)])
            if isinstance(reply, AIMessage) and reply.text:
                self._returned.append((node, str(reply.text)))

    def note_state(self, state: object) -> None:
        """Stream the returned replies that are new in `state`, unless their nodes have streamed word by word."""
        before = self._messages
        # A node may change a message in place.
        self._messages = [message.model_copy() for message in messages_in(state)]
        new = added_messages(before, self._messages)
        if self._messages and not _has_message(before, self._messages[-1]):  # a node may have rewritten it
            new.append(self._messages[-1])
        by_text = {str(message.text): message for message in new if isinstance(message, AIMessage)}
        for node, text in self._returned:
            if text in by_text and node not in self._guard.streamed_nodes:
                self._show(node, by_text[text])
        self._returned.clear()
        self._guard.streamed_nodes.clear()

    def _show(self, node: str, reply: BaseMessage) -> None:
        """Stream `reply`. If a node has rewritten or removed the reply before it, readers drop that one."""
        if self._shown is not None and not _has_message(self._messages, self._shown[0]):
            turn = self._guard.emit_reply(str(reply.text), turn=self._shown[1])
        else:
            turn = self._guard.emit_reply(str(reply.text))
            self._guard.ended_turns.append(node)
        self._shown = reply, turn
        self._guard.cited.extend(cited_passages(reply))


def _has_message(messages: list[BaseMessage], wanted: BaseMessage) -> bool:
    return any(message.id == wanted.id and message.content == wanted.content for message in messages)
