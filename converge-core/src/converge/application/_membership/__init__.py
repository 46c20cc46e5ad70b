"""The names and pools of the agents of a run: joining at the start, and following changes afterwards."""
