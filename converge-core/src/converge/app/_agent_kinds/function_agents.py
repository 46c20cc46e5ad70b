"""The agents that `App.agent` makes of functions, which answer signed questions.

A *question* is a message, not a task: it goes over the transport, and the asker waits for the answer. `AgentFunction`
is the asking side, and `FunctionAgent` the answering side. If the agent runs in this process, the question goes
straight to it. Otherwise `replicas` chooses a replica, and keeps two replicas from beginning the same question.

In a workflow a question is a step: its answer is recorded, and it waits while the transport is down. The caller's
grants and budgets travel in the question, beside the arguments.
"""

import asyncio
import logging
from collections import OrderedDict
from contextlib import nullcontext
from functools import partial
from numbers import Real
from typing import Any, Generic, ParamSpec, Self, TypeVar, Unpack, cast
from uuid import uuid4
from weakref import WeakValueDictionary
lazy from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence

from attrs import evolve

from converge.app._agent_kinds.added_agents import AppAgent, TypedAgent  # noqa: F401  # type hints of programs name them here
from converge.app._agent_kinds.replicas import TAKES_ANSWER_LOCKS, Replicas, take_answer_lock
from converge.app._agent_kinds.unsent_answer import UnsentAnswer
from converge.app._client.caller import in_tool
from converge.app._current_replay import current_replay, named_after_callee
from converge.app._handle import AnswerFailed
from converge.app._options import CallOptions, GrantOptions, checked, grant_in
from converge.app._typed_function import AppFunction
from converge.app._work.endings import details_of, reason_of, types_of, with_types
from converge.app._work.grants import refusal_of
from converge.app._work.hidden_values import hidden_in_question
from converge.app._work.worker import BackgroundAgent
from converge.app._writes import outlast_outage
from converge.coordination._user_tenants import claim_user_id
from converge.core._grants.accounts import with_account
from converge.core._grants.chain import chained, check_grants
from converge.core._store.answer_locks import ANSWER_LOCK_SUFFIX
from converge.core._tasks.blocked import OVER_BUDGET, USER_OVER_BUDGET, limit_reached, whose_budget
from converge.core._tasks.budgets import budgets_for_call
from converge.core._tasks.hidden_now import hiding
from converge.core._tasks.user_notes import USERS_IN_PAYLOAD, handling, noted_payload, user_digests_in, with_user
from converge.core._types.exact_form import plain_inputs
from converge.core._user_code import call_in_thread, call_user_code, drop_tracebacks
from converge.core.agent import AgentState
from converge.core.capability import Capability
from converge.core.decisions import Decision, SendMessage
from converge.core.message import Message, new_id
from converge.core.plain import check_text
from converge.core.task import Task, TaskState
from converge.core.tools import ToolCall, _current_users, calling, current_call
from converge.network._outages import OutageWait
from converge.network.errors import Undeliverable
from converge.observability._error_copy import copy_error, rebuild_error
from converge.observability.logging import log_with_details
from converge.observability.tracing import continuing
from converge.runtime._work.job import AgentJob
lazy from converge.app._client import Client
lazy from converge.app._typed_function import TypedFunction
lazy from converge.application._registry import Registered
lazy from converge.coordination._journal import Entry
lazy from converge.core.agent import Outcome
lazy from converge.core.identity import Identity
lazy from converge.core.plain import Plain
lazy from converge.runtime.context import AgentContext

P = ParamSpec("P")
C_co = TypeVar("C_co", covariant=True)
R_co = TypeVar("R_co", covariant=True)
_BUDGETS = "$budgets"  # in a question, beside the arguments
_GRANTS = "$grants"  # likewise: the grants of the asker, and the `once_key` of the question
_NO_ANSWER = Decision()  # to a question that has gone to another replica, or whose asker is out of reach
_STEP_SUFFIX = ".step"  # ends the id of a question without an answer lock that a workflow may send again
_MAX_REMEMBERED = 4096  # questions that have begun
_SAME_KEY: Any = sentinel("_SAME_KEY")  # the default of `key`, which keeps that of an earlier `options`
_log = logging.getLogger(__name__)


class AgentFunction(AppFunction[P, C_co], Generic[P, C_co, R_co]):  # noqa: UP046  # declares its variance
    """An agent created from a function by `App.agent`. `await clerk.ask("x")` calls it, wherever it runs."""

    def __init__(self, client: Client, function: Callable[P, C_co], *, timeout: float | None) -> None:
        super().__init__(function)
        seconds: Any = timeout
        is_duration = isinstance(seconds, Real) and float(seconds) >= 0
        if timeout is not None and not is_duration:
            raise ValueError(f"{self.name}: timeout must be a number of seconds from 0 up, or None, not {timeout!r}")
        self._client = client
        self._timeout = timeout
        self._here: FunctionAgent | None = None  # the agent, if this process has created it
        self._replicas = Replicas(self.name)
        self._key: str | None = None
        self._grant: GrantOptions = {}

    def options(self, *, key: str = _SAME_KEY, **grant: Unpack[GrantOptions]) -> Self:
        """Return this agent with options for its questions.

        - `key`: identifies a question of a durable task in place of its arguments.
        - `user`, `tenant`, `may`, `expires`: a grant, as in `TaskFunction.options`.

        ```python
        from converge.app import current_call


        @app.agent
        async def greeter() -> str:
            return f"Hello, {current_call().user}"


        async def main():
            assert await greeter.options(user="ann").ask() == "Hello, ann"
        ```
        """
        given = checked(self.name, cast("CallOptions", grant), GrantOptions)
        changed = object.__new__(type(self))
        vars(changed).update(vars(self))
        changed._grant = self._grant | given
        if key is not _SAME_KEY:
            check_text(key, f"{self.name}: the key")
            changed._key = key
        return changed

    def ask(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R_co]:
        """Ask the agent and return an awaitable of its answer. The sender is the calling agent, or else the app.

        Raises `TypeError` at once for an invalid argument, and `RuntimeError` inside a synchronous task or agent, which
        cannot await the answer. Awaiting it raises `AnswerFailed` if the function raised, `Undeliverable` when no such
        agent runs, and `TimeoutError`. An answer that is too large is `AnswerFailed` too. In the body of a workflow,
        this waits for a transport that is down.

        After an answer that was too large, the function has run, and is not called again.
        """
        self._client.caller.check_can_await(f"{self.name}.ask")
        inputs = self.typed.to_inputs(args, kwargs)
        self._check_reserved_names(inputs)
        refusal = self._client.check_may(self._grant["may"]) if "may" in self._grant else None
        get_answer = self._prepare_question(inputs, refusal)
        return named_after_callee(self._restored(get_answer), f"{self.name}.ask")

    def _check_reserved_names(self, inputs: dict[str, Plain]) -> None:
        """Raise `TypeError` for an argument that poses as a grant. In a client's `**kwargs`, it names any user."""
        for reserved in (_GRANTS, _BUDGETS, USERS_IN_PAYLOAD):
            if reserved in inputs:
                raise TypeError(f"{self.name}: the name {reserved!r} is reserved; give a grant with options(user=…)")

    def _prepare_question(self, inputs: dict[str, Plain], refusal: Exception | None) -> Callable[[], Awaitable[Plain]]:
        """Return the function that gets the answer: from the agent, or in a workflow through a step of its journal.

        `refusal` is the error for a mistyped name in `may`. It is raised here, unless the journal has the question.
        """
        payload = inputs | self._budgets_of_caller()
        replay = current_replay.get()
        if replay is not None:
            # The step is identified now, so that steps have the order of the calls, and not that of the awaits.
            run_step = replay.identify_question(self.name, self.typed, inputs, self._key, refusal)
            send_question = partial(self._ask, payload, is_step=True)
            return lambda: run_step(send_question, self._error)

        if refusal is not None:
            raise refusal
        if self._key is not None:
            raise TypeError(f"{self.name}: a question has a key only in an @app.workflow")
        return partial(self._ask, payload)

    def _budgets_of_caller(self) -> dict[str, Plain]:
        """Return the field of a question that has the caller's budgets, which go wherever its grants go."""
        if not in_tool() or not (budgets := current_call().budgets):
            return {}
        passed_on = budgets_for_call(budgets, current_call()._grants, grant_in(self._grant, self.name))
        return {_BUDGETS: passed_on} if passed_on else {}

    async def _restored(self, answer: Callable[[], Awaitable[Plain]]) -> R_co:
        """Get the answer, and convert it to the function's return type."""
        return cast("R_co", self.typed.from_result(await answer()))

    def _error(self, entry: Entry) -> Exception:
        """Rebuild the error of a question from its `entry` in a journal, whose "state" names the class."""
        text = entry["error"].removeprefix(f"{self.name} failed: ")
        if entry["state"] == Undeliverable.__name__:
            return Undeliverable(self.name, text)
        return TimeoutError(text) if entry["state"] == TimeoutError.__name__ else self._failure(text)

    def _failure(self, text: str) -> AnswerFailed:
        """Return the error for a failed answer. If a user's or a tenant's budget is spent, it declines the asker."""
        error = AnswerFailed(text)
        if whose_budget(text.removeprefix(f"{self.name}: ")) is None:
            return error
        return with_types(error, [*types_of(error), USER_OVER_BUDGET, OVER_BUDGET])

    async def _ask(self, inputs: dict[str, Plain], *, is_step: bool = False) -> Plain:
        """Send the question to the agent here, or else to a replica, and return the result in its answer.

        It `is_step` if a durable task asks. Raises `AnswerFailed` if the answer is an error, or a grant refuses.
        """
        context = (await self._client.caller.located_agent()).context
        outage = OutageWait.of(context.network, f"task {current_call().task_id}") if is_step else None
        has_grants = self._grant or (in_tool() and current_call()._grants)
        if has_grants:
            inputs = inputs | {_GRANTS: await self._admit(context, inputs)}

        inputs = noted_payload(inputs, with_user(_current_users(), self._grant.get("user")))

        # A tool call with budgets lets another task use its worker's slot meanwhile, since the function may ask that
        # worker in turn. The `Task` only stands for the wait.
        is_tool_with_budgets = _BUDGETS in inputs and in_tool() and current_call().tool == self.name
        job = AgentJob.current() if is_tool_with_budgets else None
        with nullcontext() if job is None else job.awaiting(Task(state=TaskState.RUNNING)):
            if self._here is None or self._here.state is AgentState.OFFLINE:
                answer = await self._replicas.ask(context, inputs, self._timeout, outage)
            elif outage is None:
                answer = await context.network.request(Message(recipient=self._here.id, payload=inputs), self._timeout)
            else:
                answer = await self._ask_through(outage, self._here.id, inputs)
        if "error" in answer.payload:
            raise self._failure(f"{self.name}: {answer.payload['error']}")
        return answer.payload.get("result")

    async def _ask_through(self, outage: OutageWait, agent_id: str, inputs: dict[str, Plain]) -> Message:
        """Ask the agent in this process for a workflow. An outage of the transport does not time the question out."""
        question = Message(id=new_id() + _STEP_SUFFIX, recipient=agent_id, payload=inputs)
        try:
            async with outage.extending(asyncio.timeout(self._timeout), self._timeout):
                return await outage.request(question)
        except TimeoutError as error:
            raise TimeoutError(f"{agent_id} has not answered within {self._timeout} s") from error

    async def _admit(self, context: AgentContext, inputs: dict[str, Plain]) -> Plain:
        """Return the value of `_GRANTS` for a question. Raises `AnswerFailed` if the grants refuse it.

        The question counts towards the totals of the grants: once for its `once_key`, which a repeated call shares.
        """
        asker = current_call() if in_tool() else ToolCall(self.name, context.seat_id, str(uuid4()))
        arguments = {name: value for name, value in inputs.items() if name != _BUDGETS}
        once_key = asker._next_key(self.name, [plain_inputs(arguments), self._grant.get("user")])

        # The grant of `options` narrows those that the asker already has.
        own = with_account(grant_in(self._grant, self.name) or [], once_key, holder=None)
        grants = chained(asker._grants or [], own)
        if own:
            check_grants(grants)
        call = evolve(asker, once_key=once_key, grants=grants)
        validated = partial(self.typed.arguments, arguments)
        if (reason := await refusal_of(call, self.name, validated, counts=True, context=context)) is not None:
            raise AnswerFailed(f"{self.name}: {reason}")
        return [[*grants], once_key]

    def agent(self, identity: Identity) -> FunctionAgent:
        """Create the agent with this identity."""
        self._here = FunctionAgent(identity, self.typed, self._timeout)
        return self._here

    def _take_over(self, old: Registered) -> bool:
        """Put this definition into the running agent of an earlier one, as in a notebook. Return whether it could."""
        if not isinstance(old, AgentFunction) or old._here is None:
            return False
        self._here = old._here  # a restart would lose the questions that are on their way
        self._here._function = self.typed
        self._here._timeout = self._timeout
        return True


class FunctionAgent(BackgroundAgent):
    """Answers signed messages by calling `function`.

    The payload of a question has the arguments by name; that of the answer is `{"result": …}` or `{"error": text}`.
    Questions to a coroutine function are answered concurrently. A plain function runs in a thread and handles one
    question at a time, so it can keep state in module variables; askers take turns. A call is abandoned after
    `timeout` seconds, when its caller has stopped waiting.
    """

    def __init__(self, identity: Identity, function: TypedFunction, timeout: float | None = None) -> None:
        super().__init__(identity)
        self.name = function.function.__name__
        self.capabilities = [Capability(self.name, constraints={TAKES_ANSWER_LOCKS: True})]
        self._function = function
        self._timeout = timeout
        self._one_at_a_time = asyncio.Lock()
        self._askers = WeakValueDictionary[str, asyncio.Lock]()  # so that each has one question next in line
        self._begun = OrderedDict[tuple[str, str], None]()  # the sender and id of questions that may come again
        self._answered: dict[Any, Decision] = {}  # by question, from `decide` until the outcomes are known
        self._unsent: dict[Message, UnsentAnswer] = {}  # by question

    def bind(self, context: AgentContext | None) -> None:
        """Set the context like `Agent.bind`, and forget the questions of an earlier start, which may be redelivered."""
        super().bind(context)
        self._begun.clear()
        self._answered.clear()
        self._unsent.clear()

    @property
    def outcomes(self) -> tuple[Outcome, ...]:
        """See `Agent`. The runtime sets them before it acknowledges the questions, so a failed send is retried."""
        return self._outcomes

    @outcomes.setter
    def outcomes(self, outcomes: tuple[Outcome, ...]) -> None:
        self._outcomes = outcomes
        if not outcomes:
            return
        errors = {id(outcome.decision): outcome.error for outcome in outcomes if outcome.status == "failed"}
        for question, decision in self._answered.items():
            if errors and (error := errors.get(id(decision))):
                self.start_job(question, self._answer_again(question, cast("SendMessage", decision).message, error))
            elif self._unsent:
                self._unsent.pop(question, None)
        self._answered = {}

    @property
    def _message_jobs(self) -> Mapping[Hashable, asyncio.Task[Decision]]:
        """The unanswered questions, which the runtime does not acknowledge yet."""
        return self._jobs

    def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        """Send the answers that are ready, and start on the new questions."""
        # A question may be addressed to a key that this agent has replaced.
        former_ids = () if self._context is None else self._context.network.transport._former_ids
        for message in messages:
            is_answer = message.in_reply_to is not None and message.payload.keys() in ({"result"}, {"error"})
            is_for_me = message.recipient == self.id or message.recipient in former_ids
            if is_answer:
                # If this were taken for a question, two agents would send each other errors for ever.
                _log.info("%s drops an answer to a question that it asked before a restart", self.name)
            elif is_for_me and message.is_signed:
                self._begin(message)
        self._answered = self.ended_jobs()
        return [decision for decision in self._answered.values() if decision is not _NO_ANSWER]

    def _begin(self, question: Message) -> None:
        """Start to answer `question`, unless it repeats one that has begun."""
        # After a long outage a workflow repeats its question with a new timestamp, which the replay window lets pass.
        if question.id.endswith((ANSWER_LOCK_SUFFIX, _STEP_SUFFIX)):
            key = question.sender, question.id
            if key in self._begun:
                return
            self._begun[key] = None
            if len(self._begun) > _MAX_REMEMBERED:
                self._begun.popitem(last=False)
        self.start_job(question, self._answer(question))

    def _way_to_answer(self, kind: str) -> str:
        """Tell the agent's pools that it can neither vote nor bid."""
        return "unable"

    async def _answer(self, question: Message) -> Decision:
        """Call the function with the asker's budgets and grants. Return the decision to send its result or error."""
        users = user_digests_in(question.payload.get(USERS_IN_PAYLOAD))
        try:
            if not await take_answer_lock(self, question):  # the asker has taken the question back
                return _NO_ANSWER
            inputs: dict[str, Any] = {**question.payload}
            inputs.pop(USERS_IN_PAYLOAD, None)
            budgets = inputs.pop(_BUDGETS, None)
            grants, once_key = inputs.pop(_GRANTS, (None, question.id))
            of_asker = ToolCall(self.name, self.id, question.id, budgets=budgets, once_key=once_key, grants=grants)
            if grants and (refusal := await self._find_tenant_refusal(of_asker)) is not None:
                return SendMessage(question.reply(noted_payload({"error": refusal}, users)))
            # An agent that the function runs finds the rules of `[approvals]` through that call too.
            has_rules = budgets or grants or self.context._gate is not None
            spending = calling(of_asker) if has_rules else nullcontext()
            # One iteration may have the questions of several traces.
            with continuing(question.traceparent), spending, handling(users):
                answer = {"result": await self._call(inputs, question.sender)}
        except Exception as error:  # noqa: BLE001  # sent to the caller
            reason = reason_of(error)
            if USER_OVER_BUDGET in types_of(error):  # no bug: the asker is declined
                reason = limit_reached(reason)
            else:
                await self._log_failure(question, reason, error)
            drop_tracebacks(error)
            answer = {"error": reason}
        return SendMessage(question.reply(noted_payload(answer, users)))

    async def _find_tenant_refusal(self, call: ToolCall) -> str | None:
        """Return why the user of `call` cannot work under its tenant. An asker without workers has not checked that."""
        tasks = self.context.tasks
        membership = call._chain.membership
        if tasks is None or membership is None:
            return None
        claim = partial(self.context.node.caller(tasks), claim_user_id, tasks._tasks, *membership)
        refusal: str | None = await outlast_outage(self.name, claim)
        return refusal

    async def _answer_again(self, question: Message, answer: Message, error: str) -> Decision:
        """Return the next try at an `answer` that the transport has refused with `error`."""
        unsent = self._unsent.pop(question, None) or UnsentAnswer(self.context.network, self.name, question)
        message = await unsent.next_try(answer, error)
        if message is None:
            return _NO_ANSWER
        self._unsent[question] = unsent
        return SendMessage(message)

    async def _log_failure(self, question: Message, reason: str, error: Exception) -> None:
        """Log the error of the function, without the values that the asker hides from its model."""
        hidden = await hidden_in_question(self._context, question)
        details = details_of(error)
        rebuilt = None if details is None else rebuild_error(copy_error(error))  # another agent has logged it in full
        with hiding(hidden):
            log_with_details(_log, logging.ERROR, "%s failed: %s", details, _args=(self.name, reason), _error=rebuilt)

    async def _call(self, inputs: dict[str, Plain], asker: str) -> Plain:
        """Call the function. A plain one takes one question at a time, from each asker in turn."""
        function = self._function
        if function.is_async:
            return function.to_result(await call_user_code(function.call, inputs))
        turn_of_asker = self._askers.setdefault(asker, asyncio.Lock())
        async with turn_of_asker, self._one_at_a_time, asyncio.timeout(self._timeout):
            return function.to_result(await call_in_thread(f"converge-{self.name}", function.call, inputs))
