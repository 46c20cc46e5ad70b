"""An agent's answer as a page shows it, built from the items of its task's stream. No I/O.

If an agent ends without streaming a final reply, its result is shown, as JSON unless it is a text. What a tool emits is
shown only if it has the form of an agent's items.
"""

import json
from dataclasses import dataclass
from typing import Any, Final, Literal
lazy from collections.abc import Callable, Collection, Iterable, Mapping

from pydantic import BaseModel, Field

from converge.core.plain import to_json
lazy from converge.coordination.approvals import ApprovalRecord
lazy from converge.core.plain import Plain

type Status = Literal["open", "done", "blocked", "failed", "stopped", "expired"]
_GIVING_UP: Final = ('{"cannot":', '```json{"cannot":', '```{"cannot":')
_START_CHARS: Final = 64  # enough for any of these, with white space
_MAX_SOURCES: Final = 200
_MAX_URL_CHARS: Final = 4_096
_MAX_TITLE_CHARS: Final = 300
_MAX_EXACT_INTEGER: Final = 2**53 - 1  # JavaScript's Number.MAX_SAFE_INTEGER
_HANDOFF_PREFIX: Final = "transfer_to_"
_EARLIER_PREFIX: Final = "earlier-"  # pages know a call of a replaced answer by this start of its id
MAY_BE_DONE: Final = "May have been done"  # pages know such a call by this start of its error or result


# Each message decodes all answers of its thread. A default of `[]` would cost a `deepcopy` for each of them, so these
# models have factories (benchmarks/chat_race.py).
class PageWait(BaseModel):
    """Where a page's answer to a call goes: to `task`, as the `event` of this name."""

    task: str
    event: str


class Source(BaseModel):
    """A web page that an answer cites."""

    url: str
    title: str = ""


@dataclass(frozen=True)
class ShownFile:
    """A file as a client gets it. Its `url` is a data URL or a link."""

    name: str
    media_type: str
    url: str
    id: str = ""
    """That of its post, if it is one."""


@dataclass(frozen=True)
class ShownCard:
    """Data for a page to draw."""

    id: str
    kind: str
    data: Any


class AnswerCall(BaseModel):
    """A tool call. Its arguments and its result are JSON. Once it asks for approval, it has the request's values."""

    id: str
    name: str
    arguments: Any
    status: str = "open"
    """Then the status of its `tool_result`, "unfinished" if the answer has ended without one, or "undone"."""
    result: Any = None
    has_result: bool = False
    approvals: list[str] = Field(default_factory=list)
    """The ids of the requests that it has made, for the user or for the staff."""
    inner_approvals: list[str] = Field(default_factory=list)
    """Those of `approvals` that its running tool has made, about something else than this call."""
    was_never_approved: bool = False
    """Whether an unfinished call is known not to have run."""
    has_failed_in_doubt: bool = False
    """Whether a failed call may have had its effect, as after a timeout. Transcripts store it under this name."""
    page: PageWait | None = None
    """Set if the user's page was asked to run the call."""
    is_progress: bool = False
    """Whether this is a workflow's progress card, whose `name` is a label."""
    has_compensation: bool = False
    """Whether this is a step that is taken back if its workflow does not complete."""

    @property
    def may_have_effect(self) -> bool:
        """Whether this is the call of a tool or step, which later messages have to know of."""
        return not (self.is_handoff or self.is_progress)

    @property
    def may_be_done(self) -> bool:
        """Whether the call may have had its effect, although it has no result.

        Either it had begun when its answer ended, or it has failed in a way that leaves this open, as by a timeout.
        """
        if self.status == "failed":
            return self.has_failed_in_doubt
        return self.status == "unfinished" and self.may_have_effect and not self.was_never_approved

    @property
    def is_earlier(self) -> bool:
        """Whether the call was made for an answer that the present one has replaced."""
        return self.id.startswith(_EARLIER_PREFIX)

    @property
    def is_handoff(self) -> bool:
        """Whether the call passes the conversation on, which has no effect of its own."""
        return self.name.startswith(_HANDOFF_PREFIX)

    def note_failed_workflow(self) -> None:
        """Show a finished step as undone if it has a compensation, which the end of its workflow has started."""
        if self.has_compensation and self.status == "done":
            self.status = "undone"
            self.result = None
            self.has_result = False

    def add_approval(self, approval_id: str, fields: Mapping[Any, object]) -> None:
        """Take a request, with the other `fields` of its item in the stream."""
        self.approvals.append(approval_id)
        self.status = "open"  # an earlier attempt at the call may have failed
        if "inner" in fields:
            self.inner_approvals.append(approval_id)
        if "arguments" in fields:
            self.arguments = to_json(fields["arguments"])

    def shows(self, request: ApprovalRecord) -> bool:
        """Return whether a person who reads this call knows what they approve with `request`.

        The request may have more values than the call: the hidden inputs, which only the worker knows.
        """
        if request.id in self.inner_approvals:
            return False
        # The request of a handoff may have the name of its agent.
        if request.decision.get("tool_name") != self.name and not self.is_handoff:
            return False
        values = to_json(request.readable.get("params"))
        if not isinstance(self.arguments, dict):  # they were too large for the stream
            return False
        return bool(self.arguments.items() <= values.items())

    def as_earlier(self, task_id: str) -> AnswerCall:
        """Return this call of the task `task_id` for the new answer that replaces that task's answer after an edit.

        The copy has no approvals, and its id has a prefix by which `is_earlier` knows it.
        """
        if self.is_earlier:
            return self
        # The id includes the task, because only Converge's own agents give their calls other ids in each task.
        new_id = f"{_EARLIER_PREFIX}{first_id_of(task_id)}-{self.id}"
        return self.model_copy(update={"id": new_id, "approvals": [], "inner_approvals": []})

    @property
    def output(self) -> object:
        """The result, or else the status."""
        if self.may_be_done:
            return MAY_BE_DONE
        return self.result if self.has_result else self.status


def answer_calls_of(journaled: Mapping[str, Mapping[str, Any]]) -> list[AnswerCall]:
    """Return the tool calls of an ended task from `journaled`: what its journal has noted of each, by call id."""
    calls = []
    for call_id, noted in journaled.items():
        call = AnswerCall(id=call_id, name=noted["name"], arguments=to_json(noted["arguments"]), status=noted["status"])
        call.has_compensation = "has_compensation" in noted
        # The task has ended before the call. One that was still waiting for its approval is known not to have run.
        if call.status in ("waiting", "running"):
            call.was_never_approved = call.status == "waiting"
            call.status = "unfinished"
        calls.append(call)
    return calls


class AnswerStep(BaseModel):
    """One reply of a model: a text, and then calls."""

    turn: int | None = None
    streamed: str = ""
    is_result: bool = False
    calls: list[AnswerCall] = Field(default_factory=list)

    @property
    def text(self) -> str:
        """The text to show. A model that gives up writes the reason of a failure, so that is held back."""
        start = "".join(self.streamed[:_START_CHARS].split())
        may_give_up = any(form.startswith(start[: len(form)]) for form in _GIVING_UP)
        return "" if may_give_up and not self.is_result else self.streamed


class Answer(BaseModel):
    """All that the task `id` has said and done so far."""

    id: str
    status: Status = "open"
    steps: list[AnswerStep] = Field(default_factory=list)
    sources: list[Source] = Field(default_factory=list)
    parts: list[ShownFile | ShownCard] = Field(default_factory=list, exclude=True)
    """Its files and cards. They are stored as posts, and `ThreadView` adds them."""
    has_blocked_question: bool = Field(default=False, exclude=True)
    """Whether a check has blocked its question before any call. Set for an answer that is about to be saved."""

    @classmethod
    def beginning_with(cls, task_id: str, earlier: list[AnswerCall]) -> Answer:
        """Return an open answer that shows the calls of those that it replaces, since no edit undoes a tool."""
        return cls(id=task_id, steps=[AnswerStep(calls=earlier)] if earlier else [])

    @property
    def first_id(self) -> str:
        """The id of the message's first task, which the id of each retry begins with."""
        return first_id_of(self.id)

    @property
    def text(self) -> str:
        """The texts of all steps."""
        return "\n\n".join(step.text for step in self.steps if step.text)

    @property
    def is_open(self) -> bool:
        """Whether more may come."""
        return self.status == "open"

    def calls(self) -> list[AnswerCall]:
        """Return the calls of all steps."""
        return [call for step in self.steps for call in step.calls]

    def open_calls(self) -> list[AnswerCall]:
        """Return the calls that run or wait."""
        return [call for call in self.calls() if call.status == "open"]

    def step_of(self, approval_id: str) -> int | None:
        """Return the index of the step that has made this request, if one has."""
        for index, step in enumerate(self.steps):
            if any(approval_id in call.approvals for call in step.calls):
                return index
        return None

    def step_of_page_calls(self, call_ids: Collection[str]) -> int | None:
        """Return the index of the last step that has asked the page to run one of these calls, if one has."""
        for index, step in reversed([*enumerate(self.steps)]):
            if any(call.page is not None and call.id in call_ids for call in step.calls):
                return index
        return None

    def add(self, item: Plain) -> None:
        """Take the next item. Whatever else a tool emits is left out, since it may not be meant for the user."""
        match item:
            case {"type": "text", "text": str(text)}:
                if not self.steps or self.steps[-1].calls:
                    self.steps.append(AnswerStep())
                self.steps[-1].streamed += text
            case {"type": "turn", "turn": int(turn)}:
                self._begin_turn(turn)
            case {"type": "tool_call", "id": str(call_id), "name": str(name), "arguments": arguments, **others}:
                new = AnswerCall(id=call_id, name=name, arguments=to_json(arguments), page=_wait_in(others))
                new.is_progress = "progress" in others
                new.has_compensation = "has_compensation" in others
                self._add_call(new)
            case {"type": "source", "url": str(url), **others}:
                self._add_source(url, others.get("title"))
            case {"type": "tool_result", "id": str(call_id), "status": str(status), **others}:
                if (call := self._find(call_id)) is not None:
                    call.status = status
                    call.has_failed_in_doubt = "may_be_done" in others
                    call.has_result = "result" in others
                    call.result = to_json(others.get("result"))
            case {"type": "approval", "id": str(approval_id), "call": str(call_id), **others}:
                if (call := self._find(call_id)) is not None:
                    call.add_approval(approval_id, others)

    def add_journaled(self, calls: list[AnswerCall]) -> None:
        """Take calls from a journal, which knows of calls and outcomes that a stream has lost."""
        for call in calls:
            known = self._find(call.id)
            if known is None:
                self._step_for(call).calls.append(call)
            elif known.status in ("open", "unfinished"):
                known.status = call.status
                known.was_never_approved = call.was_never_approved

    def complete(self, result: Plain) -> None:
        """End with the task's result, which is shown unless the agent has streamed its last reply."""
        last = self.steps[-1] if self.steps else AnswerStep()
        ends_with_text = bool(last.text) and not last.calls
        if ends_with_text or result in (None, last.text):
            self.end("done")
        else:
            self.end("done", as_text(to_json(result)))

    def complete_with_text(self, result: Plain) -> None:
        """End with a workflow's result, without what repeats the last live text. The workflow may have added to it."""
        text = "" if result is None else as_text(to_json(result))
        live_text = next((step.text.strip() for step in reversed(self.steps) if step.text), "")
        if live_text and f"{text.strip()}\n".startswith(f"{live_text}\n"):
            text = text.strip().removeprefix(live_text).lstrip("\n")
        self.end("done", text)

    def end(self, status: Status, text: str = "") -> None:
        """End the answer, with `text` as its last words."""
        self.status = status
        if status == "blocked":  # they belong to an answer that the user does not get
            self.sources = []
        for call in self.open_calls():
            call.status = "unfinished"
        if status in ("blocked", "failed", "stopped"):
            for call in self.calls():
                if not call.is_earlier:
                    call.note_failed_workflow()
        if text or not self.steps:  # the AI SDK rejects a message without parts
            self.steps.append(AnswerStep(streamed=text, is_result=True))

    def filter_results(self, shows_result_of: Callable[[str], bool]) -> None:
        """Leave only the status of each call whose tool's results must not be shown.

        The result of a page tool stays, since the page has sent it.
        """
        for call in self.calls():
            if call.page is None and not shows_result_of(call.name):
                call.result = None
                call.has_result = False

    def _begin_turn(self, turn: int) -> None:
        for step in self.steps:
            if step.turn == turn:  # the model call broke off, and is made again
                step.streamed = ""
                if step is self.steps[-1] and not step.calls:
                    return
        self.steps.append(AnswerStep(turn=turn))

    def _add_call(self, call: AnswerCall) -> None:
        if not self.steps:
            self.steps.append(AnswerStep())
        if self._find(call.id) is None:  # after a crash, its item may come again
            self.steps[-1].calls.append(call)

    def _add_source(self, url: str, title: object) -> None:
        is_new = all(source.url != url for source in self.sources)
        if is_web_page(url) and is_new and len(self.sources) < _MAX_SOURCES:
            self.sources.append(Source(url=url, title=title[:_MAX_TITLE_CHARS] if isinstance(title, str) else ""))

    def _step_for(self, call: AnswerCall) -> AnswerStep:
        """Return the step to which a call from a journal is added."""
        if not call.is_earlier:
            self.steps.append(AnswerStep())
            return self.steps[-1]
        if not any(other.is_earlier for other in self.calls()):
            self.steps.insert(0, AnswerStep())
        return self.steps[0]

    def _find(self, call_id: str) -> AnswerCall | None:
        return next((call for call in self.calls() if call.id == call_id), None)


def is_web_page(url: object) -> bool:
    """Return whether a source with this URL is shown. A client may link it unchecked, where `javascript:` would run."""
    if not isinstance(url, str) or len(url) > _MAX_URL_CHARS:
        return False
    return url.lower().startswith(("http://", "https://"))


def _wait_in(fields: object) -> PageWait | None:
    match fields:
        case {"page": {"task": str(task_id), "event": str(event)}}:
            return PageWait(task=task_id, event=event)
    return None


def calls_to_keep(replaced: Iterable[Answer]) -> list[AnswerCall]:
    """Return the calls of the `replaced` answers that may have had an effect, each once.

    An edit undoes no call, so the answer that replaces them begins with these calls.
    """
    calls = [call.as_earlier(answer.id) for answer in replaced for call in answer.calls() if call.may_have_effect]
    by_id = {call.id: call for call in calls}  # two edits at the same moment have both kept the same calls
    return [*by_id.values()]


def first_id_of(task_id: str) -> str:
    """Return the id of the task that this one is a retry of, or its own."""
    return task_id.partition("~")[0]


def quote_long_integers(value: object) -> object:
    """Return a JSON value for a client, with a text for each integer that JavaScript would round.

    Otherwise a user would see another id than the one that she approves.
    """
    if isinstance(value, dict):
        return {name: quote_long_integers(item) for name, item in value.items()}
    if isinstance(value, list):
        return [quote_long_integers(item) for item in value]
    if isinstance(value, int) and abs(value) > _MAX_EXACT_INTEGER:
        return str(value)
    return value


def as_text(value: object) -> str:
    """Return a text as it is, and other JSON values as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
