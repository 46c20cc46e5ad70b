"""A server that answers in each vendor's API after a web search, with citations."""

import json

from attrs import evolve

from converge.extensions.llm.testing._server import LoopbackServer
from tests.llm.providers.calling import raw
from tests.llm.providers.raw_replies import sse

ANSWER = "High tide is at noon."
TIDES = "https://example.org/tides"
PORT = "https://example.org/port"
SOURCES = [{"type": "source", "url": TIDES, "title": "Tides"}, {"type": "source", "url": PORT, "title": ""}]
_CITED = [(TIDES, "Tides"), (PORT, ""), (TIDES, "Tides")]
_SPAN = {"start_index": 0, "end_index": 4}


class CitingVendor(LoopbackServer):
    """If it `ignores_stream`, each reply comes whole."""

    def __init__(self):
        super().__init__()
        self.seen = []
        self.ignores_stream = False

    def respond(self, seen):
        self.seen.append(seen)
        api = {"completions": _chat, "responses": _responses, "messages": _messages}
        whole, events = api[seen.path.partition("?")[0].rpartition("/")[2]]()
        response = sse(*events) if seen.body.get("stream") and not self.ignores_stream else raw(**whole)
        return evolve(response, headers={"Connection": "close"})  # nobody closes the clients of the frameworks


def _chat():
    notes = [{"type": "url_citation", "url_citation": {"url": url, "title": title, **_SPAN}} for url, title in _CITED]
    head = {"id": "c", "created": 1, "model": "gpt-4o-mini"}
    usage = {"prompt_tokens": 5, "completion_tokens": 5, "total_tokens": 10}
    message = {"role": "assistant", "content": ANSWER, "annotations": notes}
    choice = {"index": 0, "message": message, "finish_reason": "stop"}
    deltas = [{"role": "assistant", "content": ANSWER}, *({"annotations": [note]} for note in notes), {}]
    choices = [{"index": 0, "delta": delta, "finish_reason": None if delta else "stop"} for delta in deltas]
    chunks = [head | {"object": "chat.completion.chunk", "choices": [choice]} for choice in choices]
    chunks[-1]["usage"] = usage
    return head | {"object": "chat.completion", "choices": [choice], "usage": usage}, chunks


def _responses():
    notes = [{"type": "url_citation", "url": url, "title": title, **_SPAN} for url, title in _CITED]
    notes.append({"type": "file_citation", "file_id": "f", "filename": "tides.pdf", "index": 4})
    part = {"type": "output_text", "text": ANSWER, "annotations": notes}
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "sealed"}
    action = {"type": "search", "query": "tides"}
    search = {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": action}
    message = {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed", "content": [part]}
    usage = {"input_tokens": 5, "output_tokens": 5, "total_tokens": 10}
    usage |= {"input_tokens_details": {"cached_tokens": 0}, "output_tokens_details": {"reasoning_tokens": 0}}
    head = {"id": "resp_1", "object": "response", "created_at": 1, "model": "gpt-4o-mini"}
    whole = head | {"status": "completed", "output": [thought, search, message], "usage": usage}
    place = {"item_id": "msg_1", "output_index": 2, "content_index": 0}
    events = [{"type": "response.created", "response": head | {"status": "in_progress", "output": []}}]
    for index, item in enumerate([thought, search]):
        events.append({"type": "response.output_item.added", "output_index": index, "item": item})
        events.append({"type": "response.output_item.done", "output_index": index, "item": item})
    events += [
        {"type": "response.output_item.added", "output_index": 2, "item": message | {"content": []}},
        {"type": "response.content_part.added", "part": part | {"text": "", "annotations": []}, **place},
        {"type": "response.output_text.delta", "delta": ANSWER, **place},
        *(
            {"type": "response.output_text.annotation.added", "annotation": note, "annotation_index": index, **place}
            for index, note in enumerate(notes)
        ),
        {"type": "response.output_text.done", "text": ANSWER, **place},
        {"type": "response.content_part.done", "part": part, **place},
        {"type": "response.output_item.done", "output_index": 2, "item": message},
        {"type": "response.completed", "response": whole},
    ]
    return whole, [event | {"sequence_number": number} for number, event in enumerate(events)]


def _messages():
    located = {"type": "web_search_result_location", "cited_text": "noon", "encrypted_index": "i"}
    notes = [located | {"url": url, "title": title or None} for url, title in _CITED]
    search = {"type": "server_tool_use", "id": "srvtoolu_1", "name": "web_search", "input": {"query": "tides"}}
    uncited = {"type": "web_search_result", "url": "https://example.org/ad", "title": "Ad", "encrypted_content": "e"}
    found = {"type": "web_search_tool_result", "tool_use_id": "srvtoolu_1", "content": [uncited]}
    usage = {"input_tokens": 5, "output_tokens": 5}
    head = {"id": "m", "type": "message", "role": "assistant", "model": "claude-sonnet-5-5", "usage": usage}
    blocks = [
        (search | {"input": {}}, [{"type": "input_json_delta", "partial_json": json.dumps(search["input"])}]),
        (found, []),
        (
            {"type": "text", "text": "", "citations": []},
            [
                *({"type": "citations_delta", "citation": note} for note in notes),
                {"type": "text_delta", "text": ANSWER},
            ],
        ),
    ]
    events = [{"type": "message_start", "message": head | {"content": []}}]
    for index, (block, deltas) in enumerate(blocks):
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        events += [{"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas]
        events.append({"type": "content_block_stop", "index": index})
    events += [
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage},
        {"type": "message_stop"},
    ]
    content = [search, found, {"type": "text", "text": ANSWER, "citations": notes}]
    return head | {"content": content, "stop_reason": "end_turn"}, events
