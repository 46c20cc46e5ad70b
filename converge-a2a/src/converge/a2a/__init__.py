"""Serves Converge's tasks and agents over A2A, and makes remote A2A agents its workers."""

from converge.a2a._agent import A2AAgent, A2AOptions

__all__ = ["A2AAgent", "A2AOptions"]
