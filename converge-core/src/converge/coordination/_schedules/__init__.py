"""The schedules of this layer."""
