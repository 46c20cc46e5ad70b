"""What the pages of sessions show: the latest conversations, and the turns of one.

A turn that is a long task shows its latest summary and its last 10 calls.
"""

from collections import Counter, defaultdict
from typing import Any, NamedTuple

from markdown_it import MarkdownIt
from markupsafe import Markup

from converge.core.text import printable
from converge.dashboard._timeline import Timeline, function_of, is_handoff
from converge.inspection import Selector
lazy from converge.inspection import StoreView, TaskSubmitter, TaskSummary

_MAX_TURNS = 200
_TRANSFER = "transfer_to_"  # begins the name of a tool that hands a conversation over
_MAX_SAMPLED = 10  # tasks of one name; large inputs cost a read each
_MAX_CACHED = 2_000  # turns
_MAX_LATEST_EVENTS = 10  # of a long turn


class _TurnEvent(NamedTuple):
    """A "handoff" to an agent, or a call of a tool, whose `kind` is the status of its step."""

    kind: str
    name: str
    arguments: Any = None
    error: str | None = None
    round: int | None = None
    is_repeat: bool = False


class _TurnEvents(NamedTuple):
    """What happened in a turn, and which `agent` had it last. A long turn has `rounds`, and its latest `events`."""

    events: list[_TurnEvent]
    agent: str
    usage: dict[str, Any]
    seconds: float
    rounds: dict[str, Any] | None


class Sessions:
    """Reads the sessions of `view`, and remembers the turns that have ended. For one thread at a time."""

    def __init__(self, view: StoreView, submitter: TaskSubmitter) -> None:
        self._view = view
        self._submitter = submitter  # only asked for parameters
        self._ended: dict[tuple[str, float], _TurnEvents] = {}  # by the id of the task and the time of its end

    def recent(self) -> list[TaskSummary]:
        """Return the latest turn of each conversation among the open and the recent tasks, newest first."""
        latest: dict[str, TaskSummary] = {}
        for task in self._turns_among([task for task in self._view.tasks() if task.session is not None]):
            if task.session is not None and not is_handoff(task) and not task.is_cleanup:
                latest.setdefault(task.session, task)
        return [*latest.values()]

    def page(self, name: str) -> dict[str, Any]:
        """Return the arguments of the macro `session`."""
        view = self._view
        found = view.select(Selector(session=name)) if name else ()
        # A retry stands for the turn that it repeats, and has its model calls.
        in_session = [task for task in found if view.status(task) != "retried" and not task.is_cleanup]
        tasks = self._turns_among(in_session)
        tasks.sort(key=lambda task: task.events()[0].at)
        if len(self._ended) > _MAX_CACHED:
            self._ended.clear()
        turns = []
        total = Counter[str]()
        for task in tasks[-_MAX_TURNS:]:
            timeline = None if (task.id, task.changed_at) in self._ended else Timeline(view, task)
            happened = self._ended[task.id, task.changed_at] if timeline is None else _events_of(timeline)
            if not task.is_open:
                self._ended[task.id, task.changed_at] = happened
            turns.append((task, happened, timeline if task.is_open else None))
            total.update(happened.usage)
        calls = len(in_session) - len(tasks)
        users = sorted({task.user for task in tasks if task.user is not None})
        facts = {user: view.facts_about(user) for user in users}
        omitted = len(tasks) - len(turns)
        return {"name": name, "turns": turns, "total": total, "omitted": omitted, "calls": calls, "facts": facts}

    def _turns_among(self, tasks: list[TaskSummary]) -> list[TaskSummary]:
        """Leave out the calls of functions, whose session only makes them run one after the other."""
        by_name = defaultdict(list)
        for task in tasks:
            by_name[function_of(task)].append(task)
        agents = {name for name, own in by_name.items() if self._is_agent(name, own)}
        return [task for task in tasks if function_of(task) in agents]

    def _is_agent(self, name: str, tasks: list[TaskSummary]) -> bool:
        # The objective of a call is the name of its function. But a customer, too, may just say "billing".
        if any(task.objective not in task.required_capabilities for task in tasks[:_MAX_SAMPLED]):
            return True
        try:
            return self._submitter.schema(name) is None
        except LookupError:  # no worker offers it
            return False


def _events_of(timeline: Timeline) -> _TurnEvents:
    """Return the tool calls and handoffs of one turn, with its last agent, its usage and its duration.

    Each call that a model has asked for takes its status from the first unused step of its task, round and name.
    """
    events = list[_TurnEvent]()
    agent = function_of(timeline.spans[0].task)
    steps = [span for span in timeline.spans if span.kind == "step" and not span.is_superseded]
    for span in timeline.spans:
        agent = span.name if span.kind == "handoff" else agent
        for name, arguments in span.calls:
            wanted = (span.task.id, span.round, name)  # the steps of a long task may begin in the middle of a round
            step = next((step for step in steps if (step.task.id, step.round, step.name) == wanted), None)
            if step is not None:
                steps.remove(step)
            status, error = ("unknown", None) if step is None else (step.status, step.texts.get("Error"))
            if name.startswith(_TRANSFER) and error is None:
                events.append(_TurnEvent("handoff", name.removeprefix(_TRANSFER)))
            else:
                is_repeat = step is not None and step.is_repeat
                events.append(_TurnEvent(status, name, arguments, error, span.round, is_repeat))
    if timeline.rounds is not None:
        events = events[-_MAX_LATEST_EVENTS:]
    return _TurnEvents(events, agent, timeline.work["usage"], timeline.seconds, timeline.rounds)


class _Markdown(MarkdownIt):
    def validateLink(self, url: str) -> bool:  # noqa: N802  # the library's name
        return url.startswith(("https://", "http://"))  # a relative link would lead into the dashboard


_MARKDOWN = _Markdown("js-default", {"breaks": True}).disable("image")  # this preset has HTML off


def markdown(text: str) -> Markup:
    """Return the answer of a model as HTML. A model repeats what strangers tell it, so it gets no HTML or images."""
    return Markup(printable(_MARKDOWN.render(text.expandtabs(4)), lines=True))  # noqa: S704  # rendering has escaped it
