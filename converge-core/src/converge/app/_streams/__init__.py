"""The streams of this layer."""
