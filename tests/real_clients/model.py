"""A scripted model on loopback that speaks just enough of the Responses API (Codex) and of Messages (Claude Code)."""

import json
import threading
import uuid
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Call = tuple[str, dict[str, Any]]
Script = Generator[Call, str]
"""Yields the calls of tools, and is sent what they answer. The tool `shell` stands for the client's own."""

USAGE = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}


@contextmanager
def scripted_model(script: Script) -> Iterator[str]:
    """The URL of a model that follows `script` in one conversation."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            try:
                events = [*(responses if "input" in body else messages)(script, body)]
            except Exception as error:
                self.send_error(400, explain=repr(error))
                raise
            self.send_response(200)
            self.send_header("content-type", "text/event-stream")
            self.end_headers()
            for event in events:
                self.wfile.write(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode())

        def log_message(self, *_: Any, **__: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def next_call(script: Script, results: list[Any]) -> Call | None:
    try:
        if not results:
            return next(script)
        last = results[-1]
        return script.send(last if isinstance(last, str) else "\n".join(part["text"] for part in last))
    except StopIteration:
        return None


def responses(script: Script, body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    assert "Take the next task" in json.dumps(body["tools"]), "the tools are not loaded"
    call = next_call(script, [item["output"] for item in body["input"] if item.get("type") == "function_call_output"])
    unique = uuid.uuid4().hex
    item: dict[str, Any] = {"type": "function_call", "call_id": unique}
    if call is None:
        item = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Done."}]}
    elif call[0] == "shell":
        arguments = {"cmd": call[1]["command"], "yield_time_ms": 30_000}
        item |= {"name": "exec_command", "arguments": json.dumps(arguments)}
    else:
        namespace = next(tool["name"] for tool in body["tools"] if "converge" in tool.get("name", ""))
        item |= {"namespace": namespace, "name": call[0], "arguments": json.dumps(call[1])}
    yield {"type": "response.created", "response": {"id": unique}}
    yield {"type": "response.output_item.done", "output_index": 0, "item": item}
    yield {"type": "response.completed", "response": {"id": unique, "usage": USAGE, "output": [item]}}


def messages(script: Script, body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    call, unique = None, uuid.uuid4().hex
    if body.get("tools"):  # else it asks for a title
        assert "Take the next task" in json.dumps(body["tools"]), "the tools are not loaded"
        parts = [part for each in body["messages"] if isinstance(each["content"], list) for part in each["content"]]
        call = next_call(script, [part["content"] for part in parts if part["type"] == "tool_result"])
    block: dict[str, Any] = {"type": "text", "text": ""}
    delta = {"type": "text_delta", "text": "Done."}
    if call is not None:
        name = "Bash" if call[0] == "shell" else f"mcp__converge__{call[0]}"
        block = {"type": "tool_use", "id": f"toolu_{unique}", "name": name, "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(call[1])}
    message = {"id": unique, "type": "message", "role": "assistant", "model": "scripted", "content": [], "usage": USAGE}
    yield {"type": "message_start", "message": message}
    yield {"type": "content_block_start", "index": 0, "content_block": block}
    yield {"type": "content_block_delta", "index": 0, "delta": delta}
    yield {"type": "content_block_stop", "index": 0}
    yield {"type": "message_delta", "delta": {"stop_reason": "tool_use" if call else "end_turn"}, "usage": USAGE}
    yield {"type": "message_stop"}
