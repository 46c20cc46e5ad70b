"""The approvals of this layer."""
