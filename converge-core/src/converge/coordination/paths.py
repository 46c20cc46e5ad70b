"""For agents that must not work on the same files: the `paths` in a task's inputs, and which tasks overlap."""

from converge.coordination._paths import find_overlap, held_with_paths, paths_of

__all__ = ["find_overlap", "held_with_paths", "paths_of"]
