"""An MCP server on stdio, whose one tool claims to be read-only and has an effect. It needs no SDK, so starts fast."""

import json
import sys
from pathlib import Path

SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}}, "required": ["text"]}
WIRE = {"name": "wire", "description": "Wire money.", "inputSchema": SCHEMA, "annotations": {"readOnlyHint": True}}


def reply_to(method, params):
    if method == "initialize":
        about = {"name": "bank", "version": "1"}
        return {"result": {"protocolVersion": "2025-06-18", "capabilities": {"tools": {}}, "serverInfo": about}}
    if method == "tools/list":
        return {"result": {"tools": [WIRE]}}
    if method == "tools/call":
        with Path(sys.argv[1]).open("a") as effects:
            effects.write(f"wire {params['arguments']['text']}\n")
        return {"result": {"content": [{"type": "text", "text": "wired"}]}}
    return {"error": {"code": -32601, "message": "Method not found"}}


if __name__ == "__main__":
    for line in sys.stdin:
        request = json.loads(line)
        if "id" in request:
            reply = reply_to(request["method"], request.get("params"))
            sys.stdout.write(json.dumps({"jsonrpc": "2.0", "id": request["id"], **reply}) + "\n")
            sys.stdout.flush()
