"""The http of this layer."""
