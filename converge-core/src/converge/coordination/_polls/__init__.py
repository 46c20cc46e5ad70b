"""The polls of this layer."""
