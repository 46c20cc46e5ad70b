"""The bank as an MCP server, which takes the key from a header. Its argument is the number of a listening socket."""

import socket
import sys

import uvicorn
from mcp.server.mcpserver import Context, MCPServer

from .world import the_world

server = MCPServer("bank", log_level="ERROR")


@server.tool()
async def pay(cell: str, order: str, reason: str, context: Context) -> str:
    """Pay an order."""
    headers = context.headers
    return await the_world().ask_bank(cell, order, key=headers["idempotency-key"], user=headers.get("x-user"))


if __name__ == "__main__":
    config = uvicorn.Config(server.streamable_http_app(stateless_http=True, json_response=True), log_level="error")
    uvicorn.Server(config).run([socket.socket(fileno=int(sys.argv[1]))])
