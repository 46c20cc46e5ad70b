"""The topics of this layer."""
