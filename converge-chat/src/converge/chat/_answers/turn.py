"""The task of one message: submitting it, following it, and answering its requests for approval."""

import asyncio
import logging
import re
import time
from contextlib import aclosing, asynccontextmanager
from functools import cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple
lazy from collections.abc import AsyncGenerator, Callable, Mapping, Sequence

from converge.app import TaskFailed
from converge.chat._answers.answer import Answer, AnswerCall, Status, answer_calls_of, is_web_page
from converge.chat._answers.budget_wait import waits_for_budget
from converge.chat._answers.outcome import DECLINED_TEXT, EXPIRED_TEXT, note_blocked_question
from converge.chat._answers.page_calls import send_answer, waits_for_page
from converge.chat._refusal import Refusal
from converge.chat._threads.posts import POSTS_INPUT
from converge.coordination.approvals import ApprovalRecord, Approvals, ApprovalState
from converge.coordination.errors import ApprovalRefused, TaskConflict, UnknownApproval, UnknownTask
from converge.coordination.task_io import DraftStream, TaskStream
from converge.core.task import TaskState
from converge.core.text import command_text
from converge.extensions.llm import Blocked, OverBudget
lazy from converge.chat._answers.page_calls import PageAnswer
lazy from converge.chat._question import Question
lazy from converge.chat._settings import Settings
lazy from converge.chat._user import ChatUser
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.plain import Plain
lazy from converge.extensions.llm.adapters import NoReply
lazy from converge.inspection import StoreView

MAX_REASON_CHARS: Final = 256  # an approval's reason takes 1,024 bytes
_KEEP_ALIVE_SEC: Final = 15.0  # proxies commonly close a response after 30 or 60 s of silence
_FIRST_LOOK_SEC: Final = 2.0  # of silence, after which a response looks for the cause
_GATHER_SEC: Final = 0.25  # for the requests of parallel calls, so that the user gets them together
_OUTAGE_PAUSE_SEC: Final = 1.0
_CHECK_SEC: Final = 30.0  # for which a request that has lost its client waits for the check of the question
_RECORDING_SEC: Final = 10.0  # for which a new message waits until a worker has recorded a page's answer
_RECORDING_POLL_SEC: Final = 0.05
_LIMIT_REACHED: Final = "You have reached your limit for now."  # as core begins the reason of such a task
_NEEDS_PERSON: Final = ("approval", "held", "misfit", "stopped")  # codes of `converge why`
# The reason for a tripwire of the Agents SDK is for programs. Only its text reaches the chat on each way: a handoff
# raises a new `Blocked` with that text, and a step or a parent task puts its own words in front.
_TRIPWIRE_REASON: Final = re.compile(r"\b(Tool)?(Input|Output)GuardrailTripwireTriggered: ")
_CANNOT_BE_SHOWN: Final = (
    "task %s: the request for %s waits for the staff, despite may_approve, because the chat cannot show its values: "
    "it comes from inside another tool, or is too large. See `%s`"
)
_log = logging.getLogger("converge.chat")


class ApprovalAnswer(NamedTuple):
    """A user's answer to a request for approval."""

    approval_id: str
    is_approved: bool
    reason: str | None


def submit(settings: Settings, user: ChatUser, question: Question, posts: Sequence[str] = (), **options: Any) -> Answer:
    """Store the task for a question, and return its answer, which is still empty. It blocks.

    `posts` are those of which the agent has yet to learn.
    """
    settings.app._client.app_store.check_chat_can_end()
    settings.warn_of_unknown_names()
    agent = settings.agent.options(user=user.id, **user.grant, **options)
    inputs = question.inputs()
    if posts:
        inputs[POSTS_INPUT] = [*posts]
    try:
        handle = agent.submit(question.objective(), **inputs, **user.inputs)
    except TaskConflict:
        problem = "another message was sent with this id or key; give each message its own"
        raise Refusal(problem, HTTPStatus.CONFLICT) from None
    return Answer(id=handle.id)


def stop_task(tasks: TaskManager, task_id: str, reason: str) -> None:
    """Cancel a task, unless it has ended. No tool of an `LLMAgent` begins afterwards, in any process. It blocks."""
    if tasks.cancel_task(task_id, reason):
        tasks._seals.seal_with_subtasks(task_id)


def journaled_calls(tasks: TaskManager, task_id: str) -> list[AnswerCall]:
    """Return the calls in the journal of an ended task, which may have more than its stream. It blocks."""
    return answer_calls_of(TaskStream(tasks, task_id)._calls_in_journal())


@cache  # once for each, since each request reads the stream anew
def _warn_of_bad_source(agent: str) -> None:
    _log.warning('the chat leaves out a source of %s; give each a "url" that begins with http:// or https://', agent)


def _may_be_in_check(answer: Answer) -> bool:
    """Return whether `answer` is open, and has neither a text nor a call of its own."""
    has_begun = answer.text or not all(call.is_earlier for call in answer.calls())
    return answer.is_open and not has_begun


class ChatTurn:
    """Fills `answer`, which is empty or has ended. Its plain methods block.

    `follow` calls `on_end` if it reads the end, and `wait_for_check` calls `on_blocked` if the question was blocked.
    """

    def __init__(
        self,
        settings: Settings,
        user: ChatUser,
        answer: Answer,
        on_end: Callable[[Answer], None] | None = None,
        on_blocked: Callable[[], object] | None = None,
    ) -> None:
        self.answer = answer
        self.asked: dict[str, AnswerCall] = {}
        """The calls for whose approval `follow` has ended, by the id of their request."""
        self.for_page: list[AnswerCall] = []
        """The calls for whose answers from the page `follow` has ended."""
        self.has_waited_for_budget = False
        """Whether `follow` has found the task waiting for the budget of an agent."""
        self.is_held_by_staff = False
        """Whether `follow` has last found a call waiting for somebody other than the user."""
        self._quiet_sec = min(_FIRST_LOOK_SEC, _KEEP_ALIVE_SEC)
        self._settings = settings
        self._user = user
        self._on_end = on_end
        self._on_blocked = on_blocked
        self._tasks = settings.app.tasks
        self._approvals = Approvals(self._tasks.store)
        needs_results = bool(settings.tool_results or settings.page_tools)
        self._stream = DraftStream(self._tasks, answer.id, results=needs_results)
        if settings.has_team:
            self._stream._hide_inner_agents()
        self._is_new = True  # only a later request about a turn has to catch up with it
        self._checked: set[str] = set()  # the requests that were found not to wait for this user
        self._answered: set[str] = set()  # the calls of the page that were found to have their answers

    def catch_up(self) -> None:
        """Read all that is stored by now."""
        self._is_new = False
        while self.answer.is_open:
            try:
                items = self._stream.read()
            except UnknownTask:
                items = None
            if items is None:
                self._end()
            elif not items:
                return
            else:
                self._add(items)

    async def follow(self) -> AsyncGenerator[None]:
        """Yield after each read, and often enough for a keep-alive, until the answer ends or needs the client."""
        yield
        is_store_down = False
        while self.answer.is_open and not (self.asked or self.for_page):
            try:
                await self._read()
                is_store_down = False
            except ConnectionError as error:  # the task outlasts an outage, so its response does too
                if not is_store_down:
                    _log.warning("the response for task %s waits for the store: %s", self.answer.id, error)
                is_store_down = True
                await asyncio.sleep(_OUTAGE_PAUSE_SEC)
            yield

    async def wait_for_check(self) -> None:
        """Go on reading for a client that has left, until the answer begins or ends.

        A worker knows no threads, so a blocked question would otherwise stay stored until its user returns.
        """
        if self._on_blocked is None or self._settings.has_team or not _may_be_in_check(self.answer):
            return
        # The poll may still be reading this turn's own stream, in another thread.
        unread = ChatTurn(self._settings, self._user, Answer(id=self.answer.id))
        try:
            async with asyncio.timeout(_CHECK_SEC), aclosing(unread.follow()) as reads:
                async for _ in reads:
                    if not _may_be_in_check(unread.answer):
                        break
            if unread.answer.has_blocked_question:
                await asyncio.to_thread(self._on_blocked)
        except TimeoutError:  # as without a worker; the next request for the thread catches up
            return
        except Exception as error:  # noqa: BLE001  # the client has gone, so nobody else can be told
            _log.warning("if task %s was blocked, its message stays until its user returns: %s", self.answer.id, error)

    @asynccontextmanager
    async def showing_drafts(self) -> AsyncGenerator[None]:
        """Have `follow` take the model's text before it is stored. Leaving the block stores what it has taken."""
        self._stream.start_drafts(has_asked=self._is_new)
        try:
            yield
        finally:
            self._stream.stop_drafts()
            if self._stream.has_shown_unstored:
                # A middleware may cancel the response again and again, and a thread that has not begun would not run.
                await asyncio.shield(asyncio.to_thread(self._keep_shown_text))

    def waiting_for_user(self) -> dict[str, AnswerCall]:
        """Return the calls that the user can approve now, by the id of their request."""
        requests = self._open_requests()
        return {approval_id: call for approval_id, call in requests.items() if self._waits_for_user(approval_id)}

    def waiting_for_page(self) -> list[AnswerCall]:
        """Return the calls that the page has to run now."""
        return [call for call in self.answer.open_calls() if waits_for_page(self._tasks, call)]

    def waits_for_staff(self) -> bool:
        """Return whether the task, or a subtask that it awaits, needs the staff: for an approval, or a repair."""
        if self.waiting_for_user():
            return False
        if self._has_waiting_request():
            return True
        # The stream has no request of a specialist that was only asked, nor of a workflow that a tool awaits.
        if not self._waits_for_person():
            return False
        self.catch_up()  # the request may be the user's, and newer than the last read
        return not self.waiting_for_user()

    def may_decide(self, approval_id: str) -> bool:
        """Return whether this turn has made the request, and users may answer it."""
        return self._request_for_user(approval_id) is not None

    def decide(self, decision: ApprovalAnswer) -> None:
        """Store a decision that `may_decide` allows. Repeating it changes nothing."""
        store = self._approvals.approve if decision.is_approved else self._approvals.deny
        try:
            store(decision.approval_id, by=self._user.id, reason=decision.reason)
        except ApprovalRefused, UnknownApproval:  # its text may name a member of the staff
            problem = "this approval is already decided, or has expired; reload the thread"
            raise Refusal(problem, HTTPStatus.CONFLICT) from None

    def mark_asked(self) -> None:
        """Record that the user is shown the requests in `asked`, so that the staff get no alert for them."""
        for approval_id in self.asked:
            try:
                self._approvals._leave_to_user(approval_id)
            except Exception as error:  # noqa: BLE001  # a needless alert must not cost the user the buttons
                _log.warning("could not mark approval %s as the user's, so it is a need: %s", approval_id, error)

    def record_last_answers(self, answers: Mapping[str, PageAnswer]) -> None:
        """Before a stop, store a page's `answers`, and wait until the task has recorded all that pages have answered.

        Only a worker can record one, because the agent has the tool's type and the check for a user's words.
        """
        answered_ids = set()
        for call in self.answer.open_calls():
            if call.page is not None and call.id in answers:
                send_answer(self._tasks, call.page, answers[call.id], self._settings.max_text_bytes, stops=True)
            if call.page is not None and not waits_for_page(self._tasks, call):
                answered_ids.add(call.id)
        if not answered_ids:
            return
        deadline = time.monotonic() + _RECORDING_SEC
        while self.answer.is_open and not self._has_recorded(answered_ids):
            if time.monotonic() >= deadline:
                problem = "no worker has read a page's answer in time, so a new message stops the task without it"
                _log.warning("task %s: %s; run more workers, or raise the agent's concurrency", self.answer.id, problem)
                return
            time.sleep(_RECORDING_POLL_SEC)
            self.catch_up()

    def stop(self, reason: str) -> None:
        """Cancel the task, unless it has ended."""
        stop_task(self._tasks, self.answer.id, reason)

    def _has_recorded(self, call_ids: set[str]) -> bool:
        """Return whether these calls have ended in the stream, for the thread, and in the journal, for the model."""
        if any(call.id in call_ids for call in self.answer.open_calls()):
            return False
        journaled = journaled_calls(self._tasks, self.answer.id)
        return not any(call.id in call_ids and call.status == "unfinished" for call in journaled)

    async def _read(self) -> None:
        """Add the next items of the stream to the answer, or end it. If none come, find out whom the task waits for.

        That may be the page (`for_page`), the user (`asked`), the staff (`is_held_by_staff`), or a budget.
        """
        # These are the requests for approval, and the calls for the page, that have not been looked at yet.
        unchecked = self._open_requests().keys() - self._checked
        page_call_ids = {call.id for call in self.answer.open_calls() if call.page is not None} - self._answered
        progress = self._stream.progress
        # After a request, wait only briefly for those of parallel calls, so that the user gets them together.
        wait_sec = _GATHER_SEC if unchecked else self._quiet_sec
        try:
            items = await self._stream.read_async(0 if page_call_ids else wait_sec)
        except UnknownTask:
            items = None
        if items is None:
            await asyncio.to_thread(self._end_and_save)
        elif items:
            self._add(items)
            self.is_held_by_staff &= bool(self._open_requests())
            if self._settings.has_team:  # its next member may wait
                self._quiet_sec = min(_FIRST_LOOK_SEC, _KEEP_ALIVE_SEC)
        elif page_call_ids:
            self.for_page = await asyncio.to_thread(self.waiting_for_page)
            self._answered |= page_call_ids
        elif unchecked:
            self.asked = await asyncio.to_thread(self.waiting_for_user)
            await asyncio.to_thread(self._hand_approvals_to_staff, unchecked - self.asked.keys())
            self._checked |= unchecked
            self.is_held_by_staff = not self.asked and await asyncio.to_thread(self._has_waiting_request)
        elif self.is_held_by_staff:
            self.is_held_by_staff = await asyncio.to_thread(self._is_still_held)
        elif self._stream.progress == progress:  # the read has timed out; a new state of the task ends it early
            await self._look_for_cause_of_silence()

    def _is_still_held(self) -> bool:
        return self._has_waiting_request() or self._has_hidden_need()

    def _has_hidden_need(self) -> bool:
        """Return whether a workflow answers, and it or a subtask waits for a person. Its stream need not show that."""
        return self._settings.has_team and self._waits_for_person()

    def _waits_for_person(self) -> bool:
        _, reason = StoreView(self._tasks.store)._root_cause(self.answer.id) or (None, None)
        return reason is not None and reason.code in _NEEDS_PERSON

    async def _look_for_cause_of_silence(self) -> None:
        self._quiet_sec = _KEEP_ALIVE_SEC  # a model that thinks is silent too, and each look reads the store
        if self._settings.has_team:
            self.is_held_by_staff = await asyncio.to_thread(self._has_hidden_need)
        if not self.has_waited_for_budget and not self._open_requests():
            self.has_waited_for_budget = await asyncio.to_thread(waits_for_budget, self._tasks.store, self.answer.id)

    def _hand_approvals_to_staff(self, approval_ids: set[str]) -> None:
        """Leave each request that the user cannot answer to the staff, even one that was shown before a deploy.

        If a deploy has taken its tool out of `may_approve`, the staff are therefore alerted once the user reloads.
        """
        for approval_id in approval_ids:
            request = self._approvals.get(approval_id)
            if request is None or self._request_for_user(approval_id) is not None:
                continue
            if request.is_for_user:
                self._approvals._leave_to_staff(approval_id)
            if self._is_listed(request):
                command = command_text("approvals show", approval_id)
                _log.warning(_CANNOT_BE_SHOWN, self.answer.id, request.decision["tool_name"], command)

    def _add(self, items: list[tuple[int, Plain]]) -> None:
        for _, item in items:
            self.answer.add(item)
            match item:
                case {"type": "source", **fields} if not is_web_page(fields.get("url")):
                    _warn_of_bad_source(self._settings.agent.name)
        self.answer.filter_results(self._settings.shows_result_of)

    def _keep_shown_text(self) -> None:
        """Store the drafts, the model's unstored text, that a response has shown before it was cut off.

        If the task was stopped meanwhile, its answer may have been saved without that text, and is saved again.
        """
        try:
            self._stream.store_shown()
            # A stop that comes after this read finds the text in the stream.
            task = self._tasks.get_task(self.answer.id)
            if self._on_end is not None and task is not None and task.state is TaskState.CANCELLED:
                # The poll may still be reading this turn's own stream, in another thread.
                stopped = ChatTurn(self._settings, self._user, Answer(id=self.answer.id))
                stopped.catch_up()
                self._on_end(stopped.answer)
        except Exception as error:  # noqa: BLE001  # the client has gone, so nobody else can be told
            _log.warning("could not store the last words that were shown of task %s: %s", self.answer.id, error)

    def _end_and_save(self) -> None:
        self._stream.store_shown()
        self._end()
        if self._on_end is not None:
            self._on_end(self.answer)

    def _end(self) -> None:
        self.is_held_by_staff = False
        task = self._tasks.get_task(self.answer.id)
        # A retry does not emit again all that its first task has done.
        is_retry = self.answer.id != self.answer.first_id
        if task is not None and (is_retry or task.state is not TaskState.COMPLETED):
            self.answer.add_journaled(journaled_calls(self._tasks, self.answer.id))
        if task is None:
            self.answer.end("expired", EXPIRED_TEXT)
        elif task.state is TaskState.COMPLETED and self._settings.has_team:
            self.answer.complete_with_text(task.result)
        elif task.state is TaskState.COMPLETED:
            self.answer.complete(task.result)
        elif task.state is TaskState.CANCELLED:
            self.answer.end("stopped")
        else:
            self.answer.end(*self._ending_of_failure())
            if self.answer.status == "blocked" and (found := self._tasks._tasks.read(self.answer.id)):
                note_blocked_question(self.answer, found[0].error_types or [])

    def _ending_of_failure(self) -> tuple[Status, str]:
        """Return the status and the last words of the answer of a task that has failed."""
        try:
            self._settings.agent.handle(self.answer.id).result()
        except TaskFailed as failed:
            if failed.raised(Blocked):
                return "blocked", failed.reason if self._is_for_user(failed) else DECLINED_TEXT
            if failed.raised(NoReply) and not self._settings.has_team:
                return "done", ""
        return "failed", ""

    def _is_for_user(self, blocked: TaskFailed) -> bool:
        """Return whether the user may read the reason of a task that was `blocked`."""
        if self._settings.has_team and blocked.raised((TaskFailed, BaseExceptionGroup)):
            # The reason of a member's check may be internal. That of a user's budget has fixed words.
            return blocked.raised(OverBudget) and blocked.reason.startswith(_LIMIT_REACHED)
        # The reason for a tripwire of the OpenAI Agents SDK is written for programs.
        return not _TRIPWIRE_REASON.search(blocked.reason)

    def _open_requests(self) -> dict[str, AnswerCall]:
        return {call.approvals[-1]: call for call in self.answer.open_calls() if call.approvals}

    def _has_waiting_request(self) -> bool:
        requests = map(self._approvals.get, self._open_requests())
        return any(request is not None and request.standing is ApprovalState.WAITING for request in requests)

    def _request_for_user(self, approval_id: str) -> ApprovalRecord | None:
        """Return a request of this turn if `may_approve` lists its tool, and the call that the user sees shows it."""
        call = next((call for call in self.answer.calls() if approval_id in call.approvals), None)
        if call is None or (request := self._approvals.get(approval_id)) is None:
            return None
        # Once a call has asked again, it has the values of the later request. Repeating a decision stays harmless.
        is_settled = request.standing is not ApprovalState.WAITING
        return request if self._is_listed(request) and (is_settled or call.shows(request)) else None

    def _is_listed(self, request: ApprovalRecord) -> bool:
        return request.decision.get("tool_name") in self._settings.may_approve

    def _waits_for_user(self, approval_id: str) -> bool:
        request = self._request_for_user(approval_id)
        if request is None or request.is_overdue(time.time()):
            return False
        # A request that needs several people goes on waiting after this user's approval.
        approvers = [name.casefold() for name in request.approved_by]
        has_approved = self._user.id.strip().casefold() in approvers
        return request.standing is ApprovalState.WAITING and not has_approved
