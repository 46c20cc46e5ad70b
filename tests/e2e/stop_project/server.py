"""An MCP server whose tool runs the program."""

import json
import sys

from programs import run_program

for line in sys.stdin:
    request = json.loads(line)
    answer = {"error": {"code": -32601, "message": "unknown"}}
    if request["method"] == "initialize":
        version = request["params"]["protocolVersion"]
        about = {"name": "files", "version": "1"}
        answer = {"result": {"protocolVersion": version, "capabilities": {"tools": {}}, "serverInfo": about}}
    elif request["method"] == "tools/list":
        answer = {"result": {"tools": [{"name": "remote", "inputSchema": {"type": "object"}}]}}
    elif request["method"] == "tools/call":
        try:
            answer = {"result": {"content": [{"type": "text", "text": run_program("mcp")}]}}
        except RuntimeError as error:
            answer = {"result": {"content": [{"type": "text", "text": str(error)}], "isError": True}}
    if "id" in request:
        print(json.dumps({"jsonrpc": "2.0", "id": request["id"], **answer}), flush=True)  # noqa: T201  # the protocol
