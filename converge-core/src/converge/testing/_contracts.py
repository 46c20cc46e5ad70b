"""The contracts of policies, hooks, agents, handlers and commands. Each builds its plugin by name, as a run does."""

import asyncio
import copy
import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import pytest
lazy import click.testing

from converge.coordination._membership.seats import with_texts_replaced
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent, Outcome
from converge.core.decisions import ClaimTask, Decision, InvokeTool, ReportTask, SendMessage
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.plain import MAX_TEXT_BYTES, pack, unpack
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.network.discovery import DiscoveryService
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.observability.metrics import MetricsCollector
from converge.plugins import Kind, default_manager, hookimpl
from converge.policy.admission import AdmissionPolicy
from converge.policy.governance import GovernanceModel
from converge.policy.trust import TrustModel
from converge.runtime.executor import Handler, StandardExecutor
from converge.runtime.lifecycle import Lifecycle
from converge.runtime.loop import AgentRuntime
from converge.testing._pools import Context, enrol, hold_ballot, is_admitted, is_pool_option, votes_in

type Plugin = str | Mapping[str, object]

_STRANGERS = ("0" * 64, "../a b", "名前", "x" * MAX_TEXT_BYTES)
_PAYLOADS: tuple[dict[str, Any], ...] = ({}, {"text": None}, {"data": b"\xff", "nested": [{"n": 1.5}]})


class PluginContract:
    """The base class of these contracts.

    They find the plugin through its entry point, so install it first, or register it in the fixture `plugin`.
    """

    kind: ClassVar[Kind]
    patience: ClassVar[float] = 30.0
    """Seconds to wait for an agent or an async handler."""

    @pytest.fixture
    def plugin(self) -> Plugin:
        """The plugin as a configuration names it: `"name"`, or `{"use": "name", "option": 1}`."""
        raise NotImplementedError("override the fixture `plugin`: return its name, or a table with `use` and options")

    def _build(self, plugin: Plugin, base: type, **context: Any) -> Any:  # noqa: ANN401  # an instance of `base`
        made = default_manager().build(self.kind, plugin, **context)
        assert isinstance(made, base), f"a {self.kind} plugin must make an instance of {base.__name__}"
        return made


class PolicyContract(PluginContract):
    """A pool stores its policies as names and options, and each process builds them again."""

    def _restore[T](self, policy: T) -> T:
        table = default_manager().describe(policy, self.kind)
        assert table is not None, "a pool cannot store this policy; add to_options(), and register the class itself"
        restored: T = self._build(unpack(pack(table)), type(policy))
        return restored

    def test_its_options_survive_a_restart(self, subject: object) -> None:
        describe = default_manager().describe
        assert describe(self._restore(subject), self.kind) == describe(subject, self.kind)


def _in_threads[T](function: Callable[[T], object], items: Sequence[T]) -> list[object]:
    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(function, items))


class GovernanceContract(PolicyContract):
    """Tests a governance model. Override the fixture `plugin`, and set `examples`.

    The winner must be an option, or else the `fallback`, or else None. A recount after a restart must agree, and the
    context must stay unchanged. Set `options` if your model accepts only certain votes.

    Each example is also put to the vote in a pool, whose members have the names in the example.
    """

    kind = "governance"
    examples: ClassVar[Sequence[tuple[Context, object]]] = ()
    """Pairs of a context, such as `{"votes": {"ann": "yes"}}`, and the option that wins, or None."""
    options: ClassVar[Sequence[object]] = ("yes", "no", 0, ["a", "b"], {"plan": 1})
    """What agents vote for in the generated ballots. The winner must be one of these."""

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The model."""
        return self._build(plugin, GovernanceModel)

    @pytest.fixture
    def contexts(self) -> list[Context]:
        """The examples, and all ballots with up to three votes: empty, tied and unanimous ones among them."""
        voters = ["ann", "bob", "cyd"]
        votes = [each for count in range(4) for each in itertools.product(self.options, repeat=count)]
        ballots = [{"votes": dict(zip(voters, each, strict=False)), "electorate": voters} for each in votes]
        return [copy.deepcopy(each) for each in [*(context for context, _ in self.examples), *ballots]]

    def test_the_examples_hold(self, subject: GovernanceModel) -> None:
        assert self.examples, "set `examples` to pairs of a context and its winner"
        for context, winner in self.examples:
            assert subject.resolve_dispute(copy.deepcopy(context)) == winner, context

    def test_the_winner_is_an_option_or_none(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        allowed = [None, *self.options, *itertools.chain(*subject.extra_options().values())]
        for context in contexts[len(self.examples) :]:
            assert subject.resolve_dispute(context) in allowed, context

    def test_a_pool_decides_alike(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        example_votes = [vote for context, _ in self.examples for vote in votes_in(context)]
        assert not example_votes or any(map(is_pool_option, example_votes)), (
            "the members of a pool vote for a str, a number, a bool or bytes; add an example with such votes"
        )
        for context in contexts:
            if context.get("veto_exercised") and subject.extra_options():  # in a pool, that veto is a vote
                continue
            ballot = hold_ballot(subject, context, self.options)
            if ballot is not None:
                assert ballot.failure is None, f"in a pool, {ballot.failure}; it was given {ballot.context()}"
                assert ballot.winner == subject.resolve_dispute(context), (
                    f"a pool decides {ballot.winner!r}, as it passes {ballot.context()} in place of {context}"
                )

    def test_a_recount_after_a_restart_agrees(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        counted = [(context, subject.resolve_dispute(context)) for context in contexts]
        restored = self._restore(subject)
        for context, winner in reversed(counted):  # earlier ballots must not matter
            assert restored.resolve_dispute(context) == winner, context

    def test_the_context_is_not_changed(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        for context, before in zip(contexts, copy.deepcopy(contexts), strict=True):
            subject.resolve_dispute(context)
            assert context == before

    def test_unknown_keys_and_none_are_ignored(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        ignored = {"added_later": 1, "fallback": None, "tie_breaker": None, "weights": None}
        for context in contexts:
            assert subject.resolve_dispute({**ignored, **context}) == subject.resolve_dispute(context), context

    def test_the_fallback_wins_if_nothing_else_does(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        fallback = self.options[0]
        for context in contexts:
            winner = subject.resolve_dispute({**context, "fallback": None})
            expected = fallback if winner is None else winner
            assert subject.resolve_dispute({**context, "fallback": fallback}) == expected, context

    def test_threads_get_the_same_results(self, subject: GovernanceModel, contexts: list[Context]) -> None:
        assert _in_threads(subject.resolve_dispute, contexts) == [*map(subject.resolve_dispute, contexts)]


class AdmissionContract(PolicyContract):
    """Tests an admission policy. Override the fixture `plugin`, and set `examples`.

    The policy must return True or False for any id and token, and the same when asked again, even after a restart. Its
    `depends_on_members` must be right, and it may store no token.

    Each example also asks a pool. There an agent such as "ann" has that name, and the id of its key as `agent_id`. So
    write an id with 64 hex digits if an example is about the id.
    """

    kind = "admission"
    examples: ClassVar[Sequence[tuple[str, Context, bool]]] = ()
    """An agent id, a context, and whether the agent is admitted. By default there are no `members` and no `token`."""

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The policy."""
        return self._build(plugin, AdmissionPolicy)

    def _ask(self, policy: AdmissionPolicy, agent_id: str, context: Context) -> object:
        return policy.can_admit(agent_id, {"pool_id": "pool", "members": frozenset(), "token": None, **context})

    def _check_examples(self, policy: AdmissionPolicy, **changes: object) -> None:
        assert self.examples, "set `examples` to triples of an agent id, a context and the answer"
        for agent_id, context, admitted in self.examples:
            assert self._ask(policy, agent_id, {**context, **changes}) is admitted, (agent_id, context)

    def test_the_examples_hold(self, subject: AdmissionPolicy) -> None:
        self._check_examples(subject)

    def test_the_examples_hold_after_a_restart(self, subject: AdmissionPolicy) -> None:
        self._check_examples(self._restore(subject))

    def test_a_pool_admits_alike(self, subject: AdmissionPolicy) -> None:
        for agent, context, admitted in self.examples:
            assert is_admitted(subject, agent, context) is admitted, (
                f"a pool decides otherwise on {agent!r} with {context}. It passes the ids of keys as `agent_id` and "
                'in `members`, the name as context["name"], and besides those only `pool_id` and `token`'
            )

    def test_it_can_be_asked_again_from_any_thread(self, subject: AdmissionPolicy) -> None:
        _in_threads(self._check_examples, [subject] * 4)

    def test_any_id_and_any_token_get_true_or_false(self, subject: AdmissionPolicy) -> None:
        for agent_id, token in zip(_STRANGERS, (None, "", "é", None), strict=True):
            assert isinstance(self._ask(subject, agent_id, {"token": token}), bool)

    def test_it_ignores_the_members_if_it_says_so(self, subject: AdmissionPolicy) -> None:
        if not subject.depends_on_members:
            for count in (0, 1000):
                self._check_examples(subject, members=frozenset(map(str, range(count))))

    def test_no_token_is_written_to_the_store(self, subject: AdmissionPolicy) -> None:
        stored = repr(default_manager().describe(subject, self.kind))
        for _, context, admitted in self.examples:
            if admitted and (token := context.get("token")):
                assert repr(token) not in stored, "to_options() reveals the token; make that option a Secret"


def _possible_names(table: object) -> list[str]:
    """Return each text in the table of a policy, and the names that examples commonly have."""
    texts = ["ann", "bob"]

    def note(text: str) -> str:
        texts.append(text)
        return text

    with_texts_replaced(unpack(pack(table)), note)
    return [text for text in dict.fromkeys(texts) if text]


class TrustContract(PolicyContract):
    """Tests a trust model. Override the fixture `plugin`.

    Trust must stay between 0 and 1, an outcome must count once, and the processes of a pool must share the scores.
    A pool passes the id of an agent's key, so a name in the model's options has to apply to that id.
    """

    kind = "trust"

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The model."""
        return self._build(plugin, TrustModel)

    def test_any_stranger_has_a_trust_from_0_to_1(self, subject: TrustModel) -> None:
        for trust in map(subject.get_trust, _STRANGERS):
            assert not isinstance(trust, bool)
            assert 0 <= trust <= 1

    @pytest.mark.parametrize("success", [True, False])
    def test_outcomes_never_move_trust_the_wrong_way_or_out_of_range(self, subject: TrustModel, success: bool) -> None:
        before = subject.get_trust("ann")
        for _ in range(50):
            subject.record_outcome("ann", success)
            assert (before if success else 0) <= subject.get_trust("ann") <= (1 if success else before)

    def test_corrections_keep_trust_in_range(self, subject: TrustModel) -> None:
        for delta in (5, -10):
            assert 0 <= subject.update_trust("ann", delta) <= 1
            assert 0 <= subject.get_trust("ann") <= 1

    def test_an_outcome_with_a_key_counts_once(self, subject: TrustModel) -> None:
        counted = _in_threads(lambda key: subject.record_outcome("ann", False, key=key), ["task-1"] * 8)
        subject.record_outcome("bob", False, key="task-2")
        assert counted.count(True) == 1
        assert subject.get_trust("ann") == pytest.approx(subject.get_trust("bob"), abs=0.001)

    def test_a_name_counts_for_the_key_that_a_pool_passes(self, subject: TrustModel, plugin: Plugin) -> None:
        pools = PoolManager(MemoryStore())
        in_pool = pools.create_pool({"id": "pool", "trust_model": self._build(plugin, TrustModel)}).trust_model
        assert in_pool is not None
        for name in _possible_names(default_manager().describe(subject, self.kind)):
            key = enrol(pools, name)
            for success in (None, False, True):
                if success is not None:
                    subject.record_outcome(name, success, at=time.time(), key=f"{name} {success}")
                    in_pool.record_outcome(key, success, at=time.time(), key=f"{name} {success}")
                assert in_pool.get_trust(key) == pytest.approx(subject.get_trust(name), abs=0.001), (
                    f"a pool passes the id of a key in place of {name!r}. Give names to TrustModel as `scores`, or "
                    "look the name up with Members(PoolManager(self.store)).name_of(agent_id)"
                )

    def test_the_processes_of_a_pool_share_their_scores(self, subject: TrustModel) -> None:
        store = MemoryStore()
        PoolManager(store).create_pool({"id": "pool", "trust_model": subject})
        pool = PoolManager(store).get_pool("pool")
        assert pool is not None
        assert pool.trust_model is not None, "the model was not restored; the log says why"
        for model, success in itertools.product((subject, pool.trust_model), (False, True)):
            model.record_outcome("ann", success)
            assert pool.trust_model.get_trust("ann") == pytest.approx(subject.get_trust("ann"), abs=0.001), (
                "scores are kept in the store only if the model has an option `name` and passes it to TrustModel"
            )


class _RunningAgent:
    """An agent in a real runtime, and what has happened to it."""

    def __init__(self, agent: Agent, patience: float, hooks: object = None) -> None:
        self.agent = agent
        self._patience = patience
        self.shown: list[Message] = []
        self.errors: list[Exception] = []
        self.results: dict[str, object] = {}
        self.lifecycle = Lifecycle()
        if hooks is not None:
            self.lifecycle.add(hooks)
        self.lifecycle.add(self)
        self._deciding: Sequence[Message] = ()
        self._registry = LocalTransportRegistry()
        store = MemoryStore()
        self.tasks = TaskManager(store)
        self.runtime = AgentRuntime(
            agent,
            LocalTransport(agent.id, self._registry),
            PoolManager(store),
            self.tasks,
            discovery_service=DiscoveryService(store),
            store=store,
            lifecycle=self.lifecycle,
        )

    async def send_messages(self) -> None:
        stranger = Identity.generate()
        async with LocalTransport(stranger.fingerprint, self._registry) as transport:
            for payload in _PAYLOADS:
                await transport.send(Message(recipient=self.agent.id, payload=payload).sign(stranger))
            await self._wait_until(lambda: len(self.shown) >= len(_PAYLOADS), "handle its messages")

    async def complete(self, task: Task) -> object:
        task_id = self.tasks.submit(copy.deepcopy(task))
        await self._wait_until(lambda: task_id in self.results, f"report a result for {task}")
        return self.results[task_id]

    async def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + self._patience
        while not condition() and not self.errors:
            assert now() < deadline, f"timed out after {self._patience:g} s waiting for the agent to {what}"
            await asyncio.sleep(0.005)
        if self.errors:
            raise self.errors[0]

    @hookimpl
    def converge_decide_starting(self, messages: Sequence[Message]) -> None:
        self._deciding = [*messages]

    @hookimpl
    def converge_decide_finished(self, error: Exception | None) -> None:
        if error is None:
            self.shown += self._deciding

    @hookimpl
    def converge_agent_failed(self, error: Exception) -> None:
        self.errors.append(error)

    @hookimpl
    def converge_task_reported(self, task_id: str, result: object) -> None:
        self.results[task_id] = result


class _Worker(Agent):
    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        decisions: list[Decision] = [SendMessage(message.reply(message.payload)) for message in messages]
        for task in tasks:
            held = task.assigned_to == self.id
            decisions += [InvokeTool("missing", {}), ReportTask(task.id, task.inputs)] if held else [ClaimTask(task.id)]
        return decisions


class _FailsToStart(Agent):
    def on_start(self) -> None:
        raise ConnectionError("this agent cannot start")


class HooksContract(PluginContract):
    """Tests a lifecycle listener, whose errors a runtime would only log. Override the fixture `plugin`.

    Every hook must exist and be marked. None may raise or change a payload, also with two agents at once or after a
    failed start.
    """

    kind = "hooks"

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The listener."""
        return self._build(plugin, object, metrics_collector=MetricsCollector())

    def test_it_fits_the_hooks_when_the_configuration_is_checked(self, plugin: Plugin) -> None:
        Lifecycle().add(self._build(plugin, object, metrics_collector=None))

    def test_every_hook_is_marked(self, subject: object) -> None:
        for name in dir(subject):
            if name.startswith("converge_") and name != "converge_options" and callable(getattr(subject, name)):
                assert hasattr(getattr(subject, name), "converge_impl"), f"{name} is never called; add @hookimpl"

    def test_it_takes_every_event_of_two_agents_and_changes_nothing(self, subject: object) -> None:
        async def work() -> None:
            run = _RunningAgent(_Worker(Identity.generate()), self.patience, subject)
            agent = run.agent
            notify = run.lifecycle.notify
            async with run.runtime:
                await run.send_messages()
                assert await run.complete(Task(inputs=_PAYLOADS[-1])) == _PAYLOADS[-1]
                # A runtime would need a person, or many seconds, to produce these.
                await notify("decision_waiting", agent=agent, outcome=Outcome(InvokeTool("pay", {}), "waiting", "id"))
                await notify("decide_starting", agent=agent, messages=[], tasks=[])
                await notify("decide_finished", agent=agent, decisions=[], error=ValueError())
                await notify("agent_failed", agent=agent, error=ValueError())
                await notify("message_dead_lettered", agent=agent, message=run.shown[0], error="failed", failures=5)
            assert tuple(message.payload for message in run.shown) == _PAYLOADS
            assert not run.lifecycle.failures, "a hook raised or timed out; see the captured log"

        async def both() -> None:
            await asyncio.gather(work(), work())

        asyncio.run(both())

    def test_it_takes_a_start_that_fails(self, subject: object) -> None:
        run = _RunningAgent(_FailsToStart(Identity.generate()), self.patience, subject)
        with pytest.raises(ConnectionError):
            asyncio.run(run.runtime.start())
        assert not run.lifecycle.failures, "a hook raised or timed out; see the captured log"


class AgentContract(PluginContract):
    """Tests an agent in a runtime. Override the fixture `plugin`, and set `examples` if the agent works on tasks.

    Unexpected messages must do no harm. The agent must survive a restart, and leave no asyncio task running.
    """

    kind = "agent"
    examples: ClassVar[Sequence[tuple[Task, object]]] = ()
    """Pairs of a task and the result that the agent reports."""

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The agent."""
        return self._build(plugin, Agent, identity=Identity.generate())

    def test_it_uses_the_identity_it_is_given(self, plugin: Plugin) -> None:
        identity = Identity.generate()
        assert self._build(plugin, Agent, identity=identity).id == identity.fingerprint

    def test_it_takes_unexpected_messages_and_completes_the_examples_again_after_a_stop(self, subject: Agent) -> None:
        async def work() -> None:
            for _ in range(2):
                run = _RunningAgent(subject, self.patience)
                async with run.runtime:
                    await run.send_messages()
                    for task, result in self.examples:
                        assert await run.complete(task) == result
            assert asyncio.all_tasks() == {asyncio.current_task()}, "cancel and await background tasks in on_stop"

        asyncio.run(work())


class HandlersContract(PluginContract):
    """Tests the handlers of custom decisions. Override the fixture `plugin`, and set `examples`.

    The decisions in `refused` must be refused with a reason.

    A `handlers` plugin is a mapping from decision classes to handlers, or a class or function that returns one. That is
    called once for each agent, with its options, and may declare the parameters `agent`, `agent_id`, `store`,
    `task_manager`, `pool_manager` and `discovery_service`. Two plugins cannot handle the same class.
    """

    kind = "handlers"
    examples: ClassVar[Sequence[tuple[Decision, object]]] = ()
    """Pairs of a decision and the value of its outcome; at least one for each handler."""
    refused: ClassVar[Sequence[Decision]] = ()
    """Decisions for which a handler raises `Refused`."""

    @pytest.fixture
    def subject(self, plugin: Plugin) -> object:
        """The mapping from decision classes to handlers."""
        agent = Agent(Identity.generate())
        store = MemoryStore()
        return self._build(
            plugin,
            Mapping,
            agent=agent,
            agent_id=agent.id,
            store=store,
            task_manager=TaskManager(store),
            pool_manager=PoolManager(store),
            discovery_service=DiscoveryService(store),
        )

    def _execute(self, handlers: Mapping[type[Decision], Handler], decisions: Sequence[Decision]) -> list[Outcome]:
        executor = StandardExecutor("contract", custom_handlers=handlers)
        return asyncio.run(asyncio.wait_for(executor.execute(decisions), self.patience))

    def test_each_handler_is_for_a_decision_class_with_an_example(self, subject: Mapping[type, Handler]) -> None:
        assert subject
        for kind in subject:
            assert issubclass(kind, Decision)
            assert any(isinstance(each, kind) for each, _ in self.examples), f"add a {kind.__name__} to `examples`"

    def test_the_examples_hold(self, subject: Mapping[type[Decision], Handler]) -> None:
        outcomes = self._execute(subject, [decision for decision, _ in self.examples])
        assert outcomes == [Outcome(decision, "done", value) for decision, value in self.examples]

    def test_a_refusal_has_a_reason(self, subject: Mapping[type[Decision], Handler]) -> None:
        for outcome in self._execute(subject, self.refused):
            assert outcome.status == "refused", "raise converge.runtime.errors.Refused"
            assert outcome.error


class CommandContract(PluginContract):
    """Tests a subcommand of `converge`; needs click. Override the fixture `plugin` to return its name.

    The plugin must be a click command with a help text.
    """

    kind = "command"
    examples: ClassVar[Sequence[tuple[str, str]]] = ()
    """Pairs of arguments, as typed in a shell, and a text that the output contains."""

    def _invoke(self, plugin: str, arguments: str) -> str:
        command = default_manager().find(self.kind, plugin)
        assert isinstance(command, click.Command)
        assert command.help, "give the command a docstring, for --help"
        result = click.testing.CliRunner().invoke(command, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.output

    def test_it_has_help(self, plugin: str) -> None:
        assert "Usage:" in self._invoke(plugin, "--help")

    def test_the_examples_hold(self, plugin: str) -> None:
        for arguments, text in self.examples:
            assert text in self._invoke(plugin, arguments)
