"""What is known of one cell at one time: its notes in the world, its tasks in the store, and its lines in the logs."""

from collections import Counter

from attrs import frozen

from tests.e2e.conftest import is_alive
from tests.matrix.cells import Cell


@frozen
class Facts:
    cell: Cell
    notes: list
    tasks: list
    approvals: list
    """The requests that wait for a person."""
    log_lines: list

    def noted(self, what):
        return [note for note in self.notes if note["what"] == what]

    @property
    def requests(self):
        """What the bank was asked, in order."""
        return self.noted("request")

    @property
    def stops(self):
        """The questions that a person has been asked, each with its answer."""
        return self.noted("stop")

    @property
    def caller_task(self):
        """The caller's task or its latest retry, or None before it is stored."""
        name = f"by_{self.cell.caller_name}"
        tasks = [task for task in self.tasks if name in task.required_capabilities[0]]
        tasks = [task for task in tasks if "cleans_up" not in task.constraints]
        return max(tasks, key=lambda task: task.id, default=None)

    @property
    def has_caller_ended(self):
        return self.caller_task is not None and self.caller_task.state.is_final

    @property
    def has_caller_restarted(self):
        return len(self.noted("start")) > 1

    @property
    def is_held(self):
        return self._is_inside("hold")

    @property
    def is_over(self):
        """Whether no task is open, and no code runs on without a task."""
        has_open_task = any(not task.state.is_final for task in self.tasks)
        is_running = self._is_inside("hold") or self._is_inside("plain function")
        return self.has_caller_ended and not has_open_task and not is_running

    @property
    def failures(self):
        """The errors of the tasks, and those that a model was told."""
        told = [failure for note in self.noted("model") for failure in note["failures"]]
        return [task.error for task in self.tasks if task.error] + told

    def _is_inside(self, what):
        """Return whether a live process is inside a block of `World.noting`."""
        entered = Counter(note["pid"] for note in self.noted(what))
        left = Counter(note["pid"] for note in self.noted(f"{what} ended"))
        return any(is_alive(pid) for pid in entered - left)

    def describe(self):
        requests = [
            f"{note['order']} {note['euros']:+} with the key {note['key']}, for {note['user']}, on {note['machine']}"
            for note in self.requests
        ]
        tasks = [f"{task.id} {task.required_capabilities[0]}: {task.state.value}" for task in self.tasks]
        stops = [f"{note['call']}, same as {note['same_as']} of {note['earlier']}" for note in self.stops]
        parts = {
            "requests to the bank": requests,
            "stops": stops,
            "tasks": tasks,
            "failures": self.failures,
            "log": self.log_lines,
        }
        lines = []
        for title, items in parts.items():
            lines += [f"  {title}:", *(f"    {item:.400}" for item in items or ["none"])]
        return "\n".join(lines)
