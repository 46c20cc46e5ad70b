"""`LLMAgent`: an agent that does its tasks with a language model, within limits that the model cannot change."""

from __future__ import annotations

import logging
import sys
from collections import Counter
from itertools import takewhile
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

from attrs import evolve, field, fields, frozen

from converge.core.agent import Agent
from converge.core.clock import Clock, SystemClock, backoff
from converge.core.decisions import (
    ClaimTask,
    Decision,
    FailTask,
    InvokeTool,
    ReleaseTask,
    ReportTask,
    SendMessage,
    SubmitTask,
)
from converge.core.text import shorten_ids
from converge.extensions.llm._agent.budget import CALLS_IN_A_ROW, Budget, Exhausted, Ledger, Spent
from converge.extensions.llm._agent.call import CallFailed, call, estimated_usage
from converge.extensions.llm._agent.decisions import DECISIONS, MAX_DECISIONS, DecisionRules, Refused, read_decision
from converge.extensions.llm._agent.memory import Call, Memory, MemoryWindow, Talk, key_of
from converge.extensions.llm._agent.prompt import (
    REPORT,
    Offer,
    ReplyForm,
    make_offer,
    message_form,
    message_text,
    pending_text,
    printable,
    task_form,
    task_text,
    to_json,
)
from converge.extensions.llm._agent.reply import calls_in, json_in, remembered
from converge.extensions.llm._agent.result import ResultType
from converge.extensions.llm._agent.task_budget import BudgetBusy, OverBudget, Reservation
from converge.extensions.llm._providers.base import Request, as_chat_provider, check_ready, takes_schema
from converge.extensions.llm.chat import Usage
from converge.plugins import plugin_field

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from converge.core.identity import Identity
    from converge.core.message import Message
    from converge.core.task import Task
    from converge.core.tools import Tool
    from converge.extensions.llm.chat import ChatProvider, LLMProvider, Reply, ToolCall
    from converge.observability.metrics import MetricsCollector

__all__ = ["Counts", "LLMAgent", "LLMAgentOptions"]

_DEFAULT_PROMPT_BYTES: Final = 32 * 1024
_MIN_PROMPT_BYTES: Final = 2 * 1024
_MAX_WAITING: Final = 64  # messages
_MAX_WRITERS: Final = 1_024
_MAX_FAILURES: Final = 5
_MAX_PAUSE_SEC: Final = 60.0
_MAX_RETRY_AFTER_SEC: Final = 3_600.0
_STORE_PAUSE_SEC: Final = 1.0
_BUDGET_PAUSE_SEC: Final = 0.25
_DEFAULT_OUTPUT_TOKENS: Final = 4096
_MAX_ANSWER_CHARS: Final = 16_000
_NEED_PEERS: Final = frozenset({"Delegate", "SendMessage"})
_ENDINGS: Final = (ReportTask, FailTask, ReleaseTask)
_log = logging.getLogger(__name__)


@frozen(kw_only=True)
class LLMAgentOptions:
    """The options of `use = "llm"` in a configuration; see `LLMAgent`, `DecisionRules`, `Budget`, `MemoryWindow`."""

    provider: object = plugin_field("llm_provider")
    system_prompt: str | None = None
    result: dict[str, Any] | None = None
    decisions: list[str] | None = None
    broadcast: bool = True
    topics: list[str] | None = None
    budget: Budget = field(factory=Budget)
    memory: MemoryWindow = field(factory=MemoryWindow)
    timeout_sec: float = 120.0
    max_output_tokens: int | None = _DEFAULT_OUTPUT_TOKENS
    temperature: float | None = None
    max_prompt_bytes: int = _DEFAULT_PROMPT_BYTES
    native_calls: bool = True
    corrections: int = 1
    verbose: bool = False

    def arguments(self) -> dict[str, Any]:
        """Return the `LLMAgent` arguments except identity and provider. Raises `ValueError` for an unknown decision."""
        of_rules = ("provider", "decisions", "broadcast", "topics")
        given = {one.name: getattr(self, one.name) for one in fields(LLMAgentOptions) if one.name not in of_rules}
        return given | {"rules": DecisionRules(self.decisions, broadcast=self.broadcast, topics=self.topics)}


class Counts:
    """Counters by name in `values`, and as `converge_llm_<name>_total` in the metrics if there are any."""

    def __init__(self, metrics: Callable[[], MetricsCollector | None]) -> None:
        self.values: Counter[str] = Counter()
        self._metrics = metrics

    def add(self, name: str, value: float = 1, **labels: str) -> None:
        """Add `value` to a counter, and to `name:label` in `values`."""
        if not value:
            return
        for key in (name, *(f"{name}:{label}" for label in labels.values())):
            self.values[key] += value  # type: ignore[assignment]  # money is a float
        metrics = self._metrics()
        if metrics is not None:
            try:
                metrics.inc(f"converge_llm_{name}_total", value, labels)
            except Exception:  # noqa: BLE001  # a collector is user code and must not cost a decision
                _log.exception("converge_llm_%s_total could not be counted", name)


class LLMAgent(Agent):
    """An agent that does its tasks with a language model, and answers messages with it.

    It claims the tasks that fit its pools and capabilities, one at a time, and asks the model to do them: the request
    is the objective of the task, its inputs as data, and the agent's tools. The model ends the task with a result or
    a reason for failing. `result` is the type of the results (a class, any type hint, or a JSON schema); a task can
    bring a JSON schema of its own in `outputs`. An unusable reply is corrected at most `corrections` times, and then
    the task fails with the reason. Other decisions are offered to the model if `rules` list them.

    `provider` is any object with `chat(messages) -> str`, or with `complete`, for the vendor's function calling;
    `native_calls=False`, or `calls_functions = False` on the provider, turns function calling off. Each call takes at
    most `timeout_sec` seconds. `verbose` prints the conversation to stderr.

    docs/llm-limits.md describes what a reply can cause. Refusals are counted in `counts` and, as
    `converge_llm_…_total`, in `metrics` (default: those of the runtime). While a `budget` is used up the model is not
    called: the agent logs it, sets `exhausted`, claims nothing, and keeps the last 64 messages. Spending and message
    history are stored under `conversation:<agent id>` in the store of the runtime.

    `decide` raises only `CancelledError`. Use the agent from one event loop.
    """

    converge_options: ClassVar[type] = LLMAgentOptions

    def __init__(
        self,
        identity: Identity,
        provider: LLMProvider | ChatProvider,
        system_prompt: str | None = None,
        *,
        tools: Sequence[Tool] = (),
        result: Any = None,  # noqa: ANN401  # a type hint need not be a class
        rules: DecisionRules | None = None,
        budget: Budget | None = None,
        memory: MemoryWindow | None = None,
        timeout_sec: float = 120.0,
        max_output_tokens: int | None = _DEFAULT_OUTPUT_TOKENS,
        temperature: float | None = None,
        max_prompt_bytes: int = _DEFAULT_PROMPT_BYTES,
        native_calls: bool = True,
        corrections: int = 1,
        verbose: bool = False,
        metrics: MetricsCollector | None = None,
        clock: Clock | None = None,
    ) -> None:
        super().__init__(identity)
        self.tools = tuple(tools)
        self.rules = DecisionRules() if rules is None else rules
        self.provider = as_chat_provider(provider)
        self.metrics = metrics
        self.verbose = verbose
        self.counts = Counts(self._collector)
        self.exhausted: Exhausted | None = None
        """The budget that blocked the last call, or None."""
        can_call = callable(getattr(provider, "complete", None)) and getattr(provider, "calls_functions", True) is True
        self._native = native_calls and can_call
        self._result = None if result is None else ResultType(result)
        self._words = "" if system_prompt is None else system_prompt
        self._prompt_bytes, self._timeout = max_prompt_bytes, timeout_sec
        self._max_output, self._temperature, self._corrections = max_output_tokens, temperature, corrections
        self._check_arguments()
        self._clock: Clock = SystemClock() if clock is None else clock
        self._ledger = Ledger(Budget() if budget is None else budget, self._clock)
        self._loaded_from: object = None  # the context whose store was read
        self._record: dict[str, Any] | None = {"spent": {}}  # as loaded; None if it must not be overwritten
        self._saves_memory = True
        self._memory, self._has_news = Memory(memory), False  # whether there is something to be stored
        self._work: dict[tuple[str, int], Talk] = {}  # about the tasks that it holds, by id and attempt
        self._mail: list[Talk] = []  # about messages and events
        self._seen_tasks: frozenset[tuple[str, int]] = frozenset()
        self._writers: dict[str, None] = {}  # agents that have sent a signed message, the latest last
        self._offers: tuple[list[Tool], dict[bool, Offer]] = [], {}  # for tools, without and with a task
        self._decisions: list[Decision] = []  # made and not returned yet
        self._to_ask: list[Decision] = []
        self._failures = 0  # in a row
        self._not_before = 0.0  # on the monotonic clock

    @classmethod
    def from_options(cls, options: LLMAgentOptions, *, identity: Identity) -> LLMAgent:
        """Create the agent from configuration options."""
        return cls(identity, cast("Any", options.provider), **options.arguments())

    def _check_arguments(self) -> None:
        if not isinstance(self._words, str):
            raise TypeError(f"system_prompt is a str, not {type(self._words).__name__}")
        if self._prompt_bytes < _MIN_PROMPT_BYTES:
            raise ValueError(f"max_prompt_bytes is {self._prompt_bytes}; give at least {_MIN_PROMPT_BYTES}")
        size, most = len(self._words.encode()), self._prompt_bytes // 4
        if size > most:
            raise ValueError(
                f"system_prompt has {size} bytes; at most {most}, a quarter of max_prompt_bytes, are allowed"
            )
        if not 0 < self._timeout < float("inf"):
            raise ValueError(f"timeout_sec is {self._timeout!r}; give seconds, finite and above 0")
        if not 0 <= self._corrections <= 3:  # each is a call that costs money
            raise ValueError(f"corrections is {self._corrections!r}; give a number from 0 to 3")

    @property
    def spent(self) -> Spent:
        """What was spent in the current window of the budget."""
        return self._ledger.spent

    def asks(self, decision: Decision) -> bool:
        """Return whether the judge of `rules` wants a person to approve `decision`, an object from the last `decide`.

        Call it in your `ApprovalPolicy`, and set `can_ask=True` in the rules.
        """
        return any(decision is asked for asked in self._to_ask)

    def on_start(self) -> None:
        """Raise if the provider is not ready, for example without a key."""
        check_ready(self.provider)

    # -- deciding

    async def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        """Continue the tasks that the agent holds, answer `messages`, and claim the next task."""
        try:
            return await self._decide(messages, tasks)
        except Exception as error:  # noqa: BLE001  # no input may stop the agent
            self.counts.add("decide_errors")
            _log.exception("%s: asking the model failed", self.name)
            reason = f"asking the model failed: {type(error).__name__}"
            return [FailTask(task.id, reason) for task in tasks if task.assigned_to == self.id]

    async def _decide(self, messages: Sequence[Message], tasks: Sequence[Task]) -> list[Decision]:
        pending = [task for task in tasks if task.assigned_to is None]
        self._take_news(messages, pending)
        self._take_outcomes()
        if not self._decisions:  # otherwise some are left over: too many, or the last call was cancelled
            self._to_ask = []
            await self._go_on([task for task in tasks if task.assigned_to == self.id], pending)
        if self._has_news:
            await self._save()
        self._mail = [talk for talk in self._mail if not talk.has_ended]
        decisions, self._decisions = self._decisions[:MAX_DECISIONS], self._decisions[MAX_DECISIONS:]
        if self._decisions or any(talk.has_open_calls for talk in (*self._work.values(), *self._mail)):
            self._call_again(0.0)  # the outcomes of tools wake an agent, those of other decisions do not
        return decisions

    async def _go_on(self, held: Sequence[Task], pending: Sequence[Task]) -> None:
        """Give the model a turn in each conversation that is due, and add its decisions to `_decisions`."""
        before, self._work = self._work, {}
        for task in held:
            key = task.id, task.attempt
            try:
                self._work[key] = before.get(key) or self._begin(task)
            except ValueError as error:
                self._decisions.append(FailTask(task.id, str(error), retry=False))
        if not await self._load():
            return
        for talk in (*self._work.values(), *self._mail):
            if talk.is_due:
                self._decisions += await self._turn(talk)
            if talk.task is None and talk.is_unanswered:
                break  # a budget or a failure blocks all calls for now
        if not self._chooses and all(talk.has_ended for talk in self._work.values()):
            self._decisions += self._claim(pending)

    def _take_outcomes(self) -> None:
        """Record the outcomes of the model's calls."""
        talks = (*self._work.values(), *self._mail)
        room = self._room // (2 * max(len(self.outcomes), 1))
        for outcome in self.outcomes:
            decision = outcome.decision
            value = outcome.value if isinstance(decision, InvokeTool) else outcome.status
            result = to_json(value if outcome.error is None else {"error": outcome.error}, room)
            is_known = any(talk.take_outcome(outcome, result) for talk in talks)
            if isinstance(decision, InvokeTool) and outcome.status != "waiting" and not is_known:
                # a person approved it after the agent restarted
                self._mail.append(Talk(f"You called {decision.tool_name} some time ago. It returned: {result}"))
        self.outcomes = ()
        if not self._decisions:
            for talk in talks:
                talk.end_outcomes()

    def _begin(self, task: Task) -> Talk:
        """Start a conversation about a task that the agent has claimed."""
        if self._is_from_outside(task):
            self._ledger.in_a_row = 0
        talk = Talk(task_text(task, self._room // 2), task, self._result, budgets=task.budgets())
        if task.outputs is not None:
            talk.result = ResultType(task.outputs)
        return talk

    def _take_news(self, messages: Sequence[Message], pending: Sequence[Task]) -> None:
        known = {talk.message.id for talk in self._mail if talk.message is not None}  # of a call that was cancelled
        for message in messages:
            if message.id in known:
                continue
            if message.is_signed and message.verify():
                self._writers.pop(message.sender, None)
                self._writers[message.sender] = None
            if message.in_reply_to is None:  # replies must not keep the agent going forever
                self._ledger.in_a_row = 0
            text = message_text(message, self._room // 2, with_sender=bool(self.rules.offered & _NEED_PEERS))
            self._mail.append(Talk(text, message=message))
        while len(self._writers) > _MAX_WRITERS:
            self._writers.pop(next(iter(self._writers)))
        if self._chooses:
            new = [task for task in pending if (task.id, task.attempt) not in self._seen_tasks]
            self._seen_tasks = frozenset((task.id, task.attempt) for task in pending)
            if new:
                text = pending_text(new, self._room // 2)
                self._mail.append(Talk(text))
                self.counts.add("not_shown", len(new) - text.count("\n{"))  # each task is a line of JSON
        self.counts.add("not_kept", max(len(self._mail) - _MAX_WAITING, 0))
        self._mail = self._mail[-_MAX_WAITING:]

    def _claim(self, pending: Sequence[Task]) -> list[Decision]:
        """Claim the first task that the budget allows the agent to start."""
        for task in pending:
            if self._is_from_outside(task):
                self._ledger.in_a_row = 0
            if not self._must_wait():
                return [ClaimTask(task.id)]
            if self.exhausted is None or self.exhausted.budget != CALLS_IN_A_ROW:
                break
        return []

    def _is_from_outside(self, task: Task) -> bool:
        """Whether somebody else submitted the task."""
        return task.submitted_by != self.id

    # -- one turn of the model

    async def _turn(self, talk: Talk) -> list[Decision]:
        """Return the model's next decisions. After an unusable reply, explain the problem and ask again."""
        while not self._must_wait():
            talk.take_results()
            try:
                reply = await self._ask(talk)
            except BudgetBusy:
                self._call_again(_BUDGET_PAUSE_SEC)
                return []
            except OverBudget as over:
                self.counts.add("budget_stops", budget="task")
                return self._give_up(talk, str(over), retry=False)
            except CallFailed as failed:
                if self._has_failed(talk, failed):
                    return self._give_up(talk, str(failed), for_now=failed.is_transient)
                continue
            self._failures = talk.failures = 0
            if talk.is_alone:  # the memory caused the rejection
                self._memory.forget()
            try:
                decisions = await self._read(talk, reply)
            except Refused as refused:
                self.counts.add("bad_replies", reason=refused.reason)
                talk.useless += 1
                if talk.useless > self._corrections:
                    return self._give_up(talk, f"the model gave no usable reply: {refused}")
                continue
            talk.useless = 0
            self.counts.add("decisions", len(decisions))
            return decisions
        return self._put_back(talk)

    async def _ask(self, talk: Talk) -> Reply:
        """Return the reply of the model. Raises `CallFailed`, `OverBudget` or `BudgetBusy`."""
        form = self._form(talk)
        system = "\n\n".join(filter(None, (self._words.strip(), form.text)))
        known = await self._known_agents()
        messages = talk.prompt(system, self._memory, self._prompt_bytes - form.size - len(known.encode()))
        if known:
            messages[-1] = evolve(messages[-1], content=messages[-1].content + known)
        request = Request(tuple(messages), form.specs, self._output_limit(), self._temperature, form.schema)
        return await (self._call_on_task_budget(talk, request) if talk.budgets else self._call(talk, request))

    async def _call_on_task_budget(self, talk: Talk, request: Request) -> Reply:
        """Call the model, and charge the call to the budgets of the task."""
        context = self._context
        if context is None or context.tasks is None:
            raise OverBudget("a task with a budget needs a runtime with a task manager")
        reservation = Reservation(context.tasks.store, talk.budgets, self._ledger.budget, self._clock)
        estimated = estimated_usage(request)
        most = Usage(estimated.input_tokens, request.max_output_tokens or _DEFAULT_OUTPUT_TOKENS)
        used: Usage | None = None
        try:
            try:
                allowed = await context.run(reservation.reserve, most, self._timeout)
            except (BudgetBusy, OverBudget):
                raise
            except Exception as error:  # a store may raise anything
                raise CallFailed("store", f"the task's budget could not be updated: {error}", spent=False) from error
            used = estimated  # also if this is cancelled
            reply = await self._call(talk, evolve(request, max_output_tokens=allowed))
            used = reply.usage
        except CallFailed as failed:
            used = used if failed.spent else None
            raise
        finally:
            try:
                await context.run(reservation.settle, used)
            except Exception:  # noqa: BLE001  # the reply is paid for, so it is used
                _log.exception("%s: the cost of a call could not be stored; its reservation counts as spent", self.name)
        return reply

    async def _call(self, talk: Talk, request: Request) -> Reply:
        """Call the model, and charge the call to the budget of the agent."""
        estimated = estimated_usage(request)
        self._ledger.begin(Usage(estimated.input_tokens, request.max_output_tokens or 0))
        if self._ledger.budget.has_totals and not await self._save():  # or a restart would forget this call
            self._ledger.cancel()
            raise CallFailed("store", "the agent's spending could not be stored", spent=False)
        self.counts.add("requests")
        if self.verbose:
            news = [*takewhile(lambda message: message.role in ("user", "tool"), reversed(request.messages))]
            self._print(talk, "<", *(message.content for message in reversed(news)))
        used = estimated  # also if this is cancelled
        try:
            reply = await call(self.provider, request, agent_id=self.id, timeout_sec=self._timeout)
            used = reply.usage
        except CallFailed as failed:
            used = estimated if failed.spent else Usage()
            raise
        finally:
            self._charge(used)
        if self.verbose:
            self._print(talk, ">", reply.text, *(f"{one.name}({to_json(one.arguments)})" for one in reply.tool_calls))
        return reply

    def _form(self, talk: Talk) -> ReplyForm:
        offer = self._offer(talk)
        if talk.has_no_result:
            return ReplyForm()
        if talk.task is None:
            return message_form(offer, native=self._native)
        result = None if talk.result is None else talk.result.schema
        can_follow, insist = takes_schema(self.provider), talk.useless > 0
        return task_form(offer, result, native=self._native, takes_schema=can_follow, insist=insist)

    def _offer(self, talk: Talk) -> Offer:
        """Return the functions for `talk`: tools, and decisions that were asked for."""
        tools: list[Tool] = [*self.tools]
        if self._context is not None:
            registry = self._context.tools
            tools = [tool for name in registry.list_names() if (tool := registry.get(name)) is not None]
        before, offers = self._offers
        if len(tools) != len(before) or any(one is not other for one, other in zip(tools, before, strict=True)):
            offers = {}
            self._offers = tools, offers
        is_task = talk.task is not None
        if is_task not in offers:
            decisions = self.rules.offered - ({"ClaimTask"} if is_task else {"ReleaseTask"})
            offer = offers[is_task] = make_offer(decisions, tools, self._prompt_bytes * 3 // 8)
            self.counts.add("tools_left_out", len(offer.left_out))
            if offer.left_out:
                names = ", ".join(offer.left_out)[:500]
                _log.warning("%s: no room in the prompt for the tools %s", self.name, names)
        return offers[is_task]

    @property
    def _room(self) -> int:
        """Bytes for the text of a conversation, whatever else is in the prompt."""
        return max(self._prompt_bytes - len(self._words.encode()) - self._prompt_bytes * 3 // 8, 0)

    @property
    def _chooses(self) -> bool:
        """Whether the model chooses among the tasks."""
        return "ClaimTask" in self.rules.offered

    async def _known_agents(self) -> str:
        """Describe the agents that the model can write to. This goes last, so that the prompt's prefix is stable."""
        if not self.rules.offered & _NEED_PEERS:
            return ""
        agents = [{"id": one, "capabilities": names} for one, names in (await self._peers()).items()]
        return f"\nAgents that you can write to: {to_json(agents, self._room // 8)}"

    async def _peers(self) -> dict[str, list[str]]:
        """Return the capabilities of the agents that can be written to."""
        peers: dict[str, list[str]] = {writer: [] for writer in self._writers if writer != self.id}
        if self._context is None:
            return peers
        try:
            found = await self._context.peers()
        except Exception:  # noqa: BLE001  # the store may be unavailable; the agents that have written are still known
            self.counts.add("discovery_failures")
            _log.exception("%s: its peers cannot be looked up", self.name)
            return peers
        return peers | {peer.id: [capability.name for capability in peer.capabilities] for peer in found}

    # -- reading a reply

    async def _read(self, talk: Talk, reply: Reply) -> list[Decision]:
        """Return the decisions in a reply. If it is unusable, tell the model why and raise `Refused`."""
        offer = self._offer(talk)
        message = remembered(reply, native=self._native)
        talk.messages.append(message)
        try:
            if reply.finish == "length" and talk.task is not None:
                raise Refused("cut_off", "your reply was too long, and was cut off; be brief")
            names = {*offer.tools, *DECISIONS, REPORT}
            calls = calls_in(reply, message, names, native=self._native, may_be_result=talk.task is not None)
            return await self._take_calls(talk, calls, offer) if calls else self._take_text(talk, reply)
        except Refused as refused:
            if not talk.calls:
                talk.tell(str(refused))
            raise

    async def _take_calls(self, talk: Talk, calls: Mapping[str, ToolCall], offer: Offer) -> list[Decision]:
        """Convert the model's calls to decisions. A refused call gets the reason as its result."""
        known = await self._peers() if any(one.name in _NEED_PEERS for one in calls.values()) else {}
        room, reasons = self._room // (2 * len(calls)), list[Refused]()
        for call_id, one in calls.items():
            made = talk.calls[call_id] = Call(str(one.name)[:64])
            try:
                made.decision = self._decision(talk, one, offer, known)
            except Refused as refused:
                self.counts.add("refused", reason=refused.reason)
                made.result = to_json({"error": str(refused)}, room)
                reasons.append(refused)
        made_calls = talk.calls.values()
        if any(isinstance(one.decision, InvokeTool) for one in made_calls):
            for early in made_calls:
                if isinstance(early.decision, _ENDINGS):  # the model cannot know yet what its other calls return
                    early.decision, early.result = None, '{"error":"not done: wait for the results of your calls"}'
        decisions = [one.decision for one in made_calls if one.decision is not None]
        if not decisions and reasons:
            raise reasons[0]
        talk.has_ended = any(isinstance(one, _ENDINGS) for one in decisions)
        return decisions

    def _decision(self, talk: Talk, call: ToolCall, offer: Offer, known: Mapping[str, object]) -> Decision:
        """Convert a call to a decision. Raises `Refused` if it is not allowed."""
        name, fields = call.name, call.arguments
        if not isinstance(fields, dict):
            raise Refused("no_object", f"the arguments of {str(name)[:64]} are not a JSON object")
        if name == REPORT and talk.result is not None:
            name, fields = "ReportTask", {"result": fields}
        elif name in offer.tools:
            name, fields = "InvokeTool", {"tool_name": offer.tools[name], "params": fields}
        name = self.rules.check_name(name)
        if talk.task is not None:
            fields = self._about(talk, talk.task.id, name, fields)
        decision = read_decision(name, fields, self.id)
        if isinstance(decision, InvokeTool) and (failure := talk.failed_calls.get(key_of(decision))) is not None:
            raise Refused("repeated", f"the same call has failed before, with {failure}; do something else")
        if isinstance(decision, SendMessage) and (asked := talk.message) and decision.message.recipient == asked.sender:
            decision = SendMessage(decision.message.evolve(headers={"in_reply_to": asked.id}))
        if isinstance(decision, SubmitTask) and talk.task is not None:
            most = self._ledger.budget.calls_in_a_row  # otherwise two agents could submit tasks to each other forever
            decision.task.spend_from(talk.task, default=None if most is None else {"requests": int(most)})
        return self._allowed(decision, known, offer)

    def _about(self, talk: Talk, task_id: str, name: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the fields of a decision that the model makes while it does a task."""
        if name == "ClaimTask" and fields.get("task_id") == task_id:
            raise Refused("claimed", "this task is yours already; do it")
        if name not in ("FailTask", "InvokeTool", "ReleaseTask", "ReportTask"):
            return fields
        if fields.get("task_id", task_id) != task_id:
            raise Refused("other_task", f"{name}: this is about another task than the one that you are doing")
        fields = fields | {"task_id": task_id}
        if name == "ReportTask" and "result" in fields:
            fields["result"] = self._checked_result(talk, fields["result"])
        return fields

    def _take_text(self, talk: Talk, reply: Reply) -> list[Decision]:
        """Take a text reply as the result of the task, or the answer to a message."""
        decisions: list[Decision] = []
        if talk.task is not None:
            decisions = [self._ending(talk, talk.task.id, reply)]
        elif talk.message is not None and reply.text.strip() not in ("", "[]") and self._may_answer(talk.message):
            answer = talk.message.reply({"text": reply.text.strip()[:_MAX_ANSWER_CHARS]})
            decisions = [self._allowed(SendMessage(answer), self._writers, self._offer(talk))]
        if talk.task is None:
            self._memory.add(talk.request, talk.messages[-1].content)
        talk.has_ended = True
        return decisions

    def _ending(self, talk: Talk, task_id: str, reply: Reply) -> Decision:
        """Return the decision that ends a task after a text reply: a report, or a failure with the reason."""
        text = reply.text.strip()
        reason = text if reply.finish == "refused" or talk.has_no_result else None
        if reason is None and (not text or (text == "[]" and talk.result is None)):
            raise Refused("empty", "your reply was empty; do the task")
        value = json_in(text, whole=talk.result is None)
        reason = _reason_in(value) if reason is None else reason
        if reason is not None:
            return FailTask(task_id, f"the model cannot do it: {reason:.1000}", retry=False)
        candidates = (value, text) if _unwrapped(value) is value else (value,)  # the wrapper must not pass for a str
        fields = {"task_id": task_id, "result": self._checked_result(talk, *candidates)}
        return self._allowed(read_decision("ReportTask", fields, self.id), (), self._offer(talk))

    def _checked_result(self, talk: Talk, *candidates: Any) -> Any:  # noqa: ANN401  # JSON
        """Return the first candidate that fits the result type. Raises `Refused` with the first one's problem."""
        if talk.result is None:
            return candidates[0]
        values = [_unwrapped(value) for value in candidates]
        if "result" in talk.result.schema.get("properties", {}):  # what looks like the wrapper may be the result
            values += candidates
        problem: Exception | None = None
        for value in values:
            try:
                return talk.result.checked(value)
            except (TypeError, ValueError) as error:
                problem = problem or error
        if candidates[0] == {"result": None}:
            talk.has_no_result = True
            raise Refused("no_result", "Why can you not do it?")
        how = (
            f"; give it to the function {REPORT}" if any(spec.name == REPORT for spec in self._form(talk).specs) else ""
        )
        raise Refused("result", f"the result does not have the right form: {problem!s:.500}{how}")

    def _allowed(self, decision: Decision, known: Collection[str], offer: Offer) -> Decision:
        """Return `decision`. Raises `Refused` if the rules do not allow it."""
        if self.rules.check(decision, known, offer.tools.values()):
            self._to_ask.append(decision)
        return decision

    def _may_answer(self, message: Message) -> bool:
        """Return whether to reply to `message`. Replies are never answered, or two agents would talk forever."""
        is_question = message.recipient == self.id and message.in_reply_to is None
        return is_question and message.is_signed and self.rules.may("SendMessage")

    # -- when there is no reply

    def _must_wait(self) -> bool:
        """Return whether a recent failure or a budget blocks calls, and schedule `decide` for when that ends."""
        pause = self._not_before - self._clock.monotonic()
        if pause > 0:
            self._call_again(pause)
            return True
        exhausted = self._ledger.exhausted()
        if exhausted is not None:
            if self.exhausted is None or self.exhausted.budget != exhausted.budget:
                _log.warning("%s has stopped calling its model: %s", self.name, exhausted)
            self.counts.add("budget_stops", budget=exhausted.budget.replace(" ", "_"))
            if exhausted.again_in_sec is not None:
                self._call_again(exhausted.again_in_sec)
        self.exhausted = exhausted
        return exhausted is not None

    def _call_again(self, after_sec: float) -> None:
        if self._context is not None:
            self._context.call_again(after_sec)

    def _put_back(self, talk: Talk) -> list[Decision]:
        """Release the task if the budget is used up, unless it recovers within a minute."""
        spent = self.exhausted
        if spent is None or (spent.again_in_sec is not None and spent.again_in_sec <= _MAX_PAUSE_SEC):
            return []
        if spent.budget == CALLS_IN_A_ROW:
            return self._give_up(talk, str(spent))
        return [] if talk.task is None else self._give_up(talk, str(spent), for_now=True)

    def _has_failed(self, talk: Talk, failed: CallFailed) -> bool:
        """Record a failed request, and return whether to give up `talk`."""
        self.counts.add("failures", reason=failed.reason)
        if failed.is_rejected:
            may_be_memory = talk.task is None and len(self._memory) > 0 and not talk.is_alone
            talk.is_alone = True
            return not may_be_memory
        self._failures += 1
        talk.failures += 1
        pause = backoff(self._failures, _MAX_PAUSE_SEC, first=1.0)
        pause = max(pause, min(failed.retry_after or 0.0, _MAX_RETRY_AFTER_SEC))
        self._not_before = self._clock.monotonic() + pause
        _log.warning("%s: the model call failed, retrying in %.0f s: %s", self.name, pause, failed)
        return talk.failures >= _MAX_FAILURES and not (failed.is_transient and talk.task is None)

    def _give_up(self, talk: Talk, why: str, *, for_now: bool = False, retry: bool = True) -> list[Decision]:
        """Fail or release the task of `talk`, or drop its message."""
        talk.has_ended = True
        if talk.task is None:
            self.counts.add("messages_given_up")
            _log.error("%s gives up on a message: %s", self.name, why)
            return []
        if for_now:
            _log.warning("%s puts task %s back: %s", self.name, talk.task.id, why)
            return [ReleaseTask(talk.task.id)]
        self.counts.add("tasks_given_up")
        _log.warning("%s gives up on task %s: %s", self.name, talk.task.id, why)
        return [FailTask(talk.task.id, why, retry=retry)]

    # -- spending and memory

    def _output_limit(self) -> int | None:
        limits = [limit for limit in (self._max_output, self._ledger.tokens_left()) if limit is not None]
        return max(min(limits), 1) if limits else None

    def _charge(self, usage: Usage) -> None:
        self._has_news = True
        self.counts.add("input_tokens", usage.input_tokens)
        self.counts.add("output_tokens", usage.output_tokens)
        self.counts.add("money", self._ledger.charge(usage))

    async def _load(self) -> bool:
        """Load the stored memory and spending. Return False while that fails, in which case no call is allowed."""
        context = self._context
        if context is None or context.store is None or context is self._loaded_from:
            return True
        if (pause := self._not_before - self._clock.monotonic()) > 0:
            self._call_again(pause)
            return False
        try:
            stored = await context.run(context.store.get, self._key)
        except Exception:  # noqa: BLE001  # a store may raise anything; it is asked again
            self._not_before = self._clock.monotonic() + _STORE_PAUSE_SEC
            self._call_again(_STORE_PAUSE_SEC)
            _log.exception("%s: could not read its spending; no model calls until it can", self.name)
            return False
        if stored is not None and self._loaded_from is None:
            self._restore(stored)
        self._loaded_from = context
        return True

    def _restore(self, stored: object) -> None:
        record = self._record = stored if isinstance(stored, dict) else {}
        try:
            self._memory.restore(record.get("memory"))
        except ValueError:
            self.counts.add("memory_lost")
            self._saves_memory = False
            _log.exception(
                "%s: its memory in %r cannot be read and is kept; a new one is not stored", self.name, self._key
            )
        try:
            self._ledger.restore(record.get("spent"))
        except ValueError:
            self.counts.add("memory_lost")
            self._record = None
            _log.exception("%s: its spending record in %r is damaged; see `converge store check`", self.name, self._key)

    async def _save(self) -> bool:
        """Store the memory and spending. Return False on failure."""
        context, self._has_news = self._context, False
        if context is None or context.store is None or self._record is None:
            return True
        record = {**self._record, "spent": self._record["spent"] | self._ledger.spent.to_plain()}
        if self._saves_memory:
            record["memory"] = self._memory.to_plain()
        try:
            await context.run(context.store.put, self._key, record)
        except Exception:  # noqa: BLE001  # only a restart would miss the record
            self.counts.add("memory_failures")
            _log.exception("%s: could not store its memory and spending", self.name)
            return False
        return True

    @property
    def _key(self) -> str:
        return f"conversation:{self.id}"

    def _collector(self) -> MetricsCollector | None:
        return self.metrics if self.metrics is not None or self._context is None else self._context.metrics

    def _print(self, talk: Talk, mark: str, *texts: str) -> None:
        """Print a part of the conversation to stderr."""
        about = "message" if talk.task is None else f"task {shorten_ids(talk.task.id)}"
        text = "\n  ".join(line for text in texts for line in text.splitlines())
        sys.stderr.write(printable(f"{self.name} {mark} {about}\n  {text}\n"))


def _unwrapped(value: Any) -> Any:  # noqa: ANN401  # JSON
    """Return the result in `{"result": …}`."""
    return value["result"] if isinstance(value, dict) and value.keys() == {"result"} else value


def _reason_in(value: object) -> str | None:
    """Return why the model cannot do a task, if that is what it says."""
    return str(value["cannot"]) if isinstance(value, dict) and value.keys() == {"cannot"} else None
