"""Messages between agents on many machines, through NATS JetStream: `[transport] use = "nats"`."""

from converge.network.transport.nats._options import NatsOptions
from converge.network.transport.nats._transport import NatsTransport

__all__ = ["NatsOptions", "NatsTransport"]
