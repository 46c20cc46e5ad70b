"""Messages between agents in different processes and on different machines, through a hub that authenticates them.

`WebSocketTransport` connects an agent to a hub, `WebSocketHub` is the hub, and `converge hub` runs it as a command.
"""

from converge.network.transport.websocket._errors import (
    CloseCode,
    HubBusy,
    HubRefused,
    HubUnreachable,
    InsecureConnection,
    ProtocolViolation,
)
from converge.network.transport.websocket._hub import HubLimits, WebSocketHub
from converge.network.transport.websocket._transport import WebSocketTransport

__all__ = [
    "CloseCode",
    "HubBusy",
    "HubLimits",
    "HubRefused",
    "HubUnreachable",
    "InsecureConnection",
    "ProtocolViolation",
    "WebSocketHub",
    "WebSocketTransport",
]
