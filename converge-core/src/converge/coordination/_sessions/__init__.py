"""The sessions of this layer."""
