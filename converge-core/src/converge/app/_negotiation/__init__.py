"""The negotiation of this layer."""
