"""The contracts in `converge.testing` itself: our plugins pass them, and typical mistakes do not."""

import asyncio
import inspect
import itertools
from decimal import Decimal
from typing import Any

import pytest
from attrs import frozen

from converge.core.agent import Agent
from converge.core.decisions import JoinPool
from converge.plugins import default_manager, hookimpl
from converge.policy.admission import AdmissionPolicy, OpenAdmission
from converge.policy.governance import DemocraticGovernance
from converge.policy.trust import TrustModel
from converge.testing import (
    AdmissionContract,
    AgentContract,
    CommandContract,
    GovernanceContract,
    HandlersContract,
    HooksContract,
    TrustContract,
)

YES = {"ann": "yes", "bob": "yes"}
OPTIONS = {"dictatorial": {"leader_id": "ann"}, "veto": {"veto_agent_id": "ann"}}


def installed(kind: str) -> list[str]:
    return [plugin.name for plugin in default_manager().list(kind)]


class TestGovernance(GovernanceContract):
    examples = (({"votes": YES, "chamber_a_votes": YES, "chamber_b_votes": YES, "electorate": 3}, "yes"),)

    @pytest.fixture(params=installed("governance"))
    def plugin(self, request: pytest.FixtureRequest) -> dict[str, str]:
        return {"use": request.param, **OPTIONS.get(request.param, {})}


class TestVeto(GovernanceContract):
    examples = (
        ({"votes": YES, "veto_exercised": True}, None),
        ({"votes": {"ann": "veto", "bob": "yes", "cyd": "yes"}}, None),
        ({"votes": ["yes", "no"], "tie_breaker": "no"}, "no"),
        ({"votes": [["a"], ["a"]]}, ["a"]),
    )

    @pytest.fixture
    def plugin(self) -> dict[str, str]:
        return {"use": "veto", "veto_agent_id": "ann"}


class TestOpenAdmission(AdmissionContract):
    examples = (("ann", {"token": "sesame"}, True),)

    @pytest.fixture
    def plugin(self) -> str:
        return "open"


class TestClosedAdmission(AdmissionContract):
    examples = (("ann", {"token": "sesame"}, True), ("bob", {}, False))

    @pytest.fixture(params=[{"use": "whitelist", "agents": ["ann"]}, {"use": "token", "token": {"env": "TOKEN"}}])
    def plugin(self, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
        monkeypatch.setenv("TOKEN", "sesame")
        return request.param


class TestTrust(TrustContract):
    @pytest.fixture
    def plugin(self) -> str:
        return "default"


class TestTrustByName(TrustContract):
    @pytest.fixture
    def plugin(self) -> dict[str, object]:
        return {"use": "default", "scores": {"cyd": 0.9}}


class TestTrustWhoseNameIsNone(TrustContract):
    @pytest.fixture
    def plugin(self, monkeypatch: pytest.MonkeyPatch) -> str:
        monkeypatch.setattr(TrustModel, "to_options", lambda self: {"name": self.name})
        return "default"


class TestHooks(HooksContract):
    @pytest.fixture(params=["log", "replay"])
    def plugin(self, request: pytest.FixtureRequest) -> Any:
        return request.param


class TestLLMAgent(AgentContract):
    @pytest.fixture
    def plugin(self) -> dict[str, object]:
        return {"use": "llm", "provider": {"use": "scripted", "replies": ["[]"] * 6}}


class TestCommands(CommandContract):
    @pytest.fixture(params=installed("command"))
    def plugin(self, request: pytest.FixtureRequest) -> Any:
        return request.param


@frozen
class Options:
    token: str = "sesame"


class Admits(AdmissionPolicy):
    converge_options = Options
    depends_on_members = False

    def __init__(self, token: str) -> None:
        self.token = token

    def to_options(self) -> dict[str, str]:
        return {"token": self.token}

    def can_admit(self, agent_id: str, context: Any) -> Any:
        return context["token"] and not context["members"]


class Handles(HandlersContract):
    examples = ((JoinPool("a"), "a"),)
    refused = (JoinPool(""),)


def variant(base: type, **methods: object) -> type:
    return type("Mistaken", (base,), methods)


def governance(resolve: Any) -> type:
    return variant(DemocraticGovernance, resolve_dispute=lambda self, context: resolve(context))


def hook(event: str, method: Any) -> type:
    return variant(object, **{f"converge_{event}": hookimpl(method)})


def leak_a_task(self: Any) -> None:
    self.task = asyncio.create_task(asyncio.sleep(3600))


class WithStakes(GovernanceContract):
    examples = (({"votes": {"ann": "yes", "bob": "no"}, "stakes": {"bob": 2}}, "no"),)


class InOrder(GovernanceContract):
    examples = (({"votes": {"chair": "yes", "ann": "no"}}, "yes"),)


class WithNumbers(GovernanceContract):
    examples = (({"votes": [2, 2]}, 2),)


class Ranked(GovernanceContract):
    examples = (({"votes": {"ann": ["a", "b"]}}, ["a", "b"]),)


def first_vote(context: Any) -> object:
    return next(iter(context["votes"].values()), None)


class WithMembers(AdmissionContract):
    examples = (("bob", {"members": frozenset({"ann"})}, True),)


def admission(can_admit: Any) -> type:
    return variant(OpenAdmission, can_admit=lambda self, agent_id, context: can_admit(agent_id, context))


def trust_in_ann(self: TrustModel, agent_id: str) -> float:
    return 1.0 if agent_id == "ann" else TrustModel.get_trust(self, agent_id)


COIN = itertools.cycle(["yes", "no"])
MISTAKES = [
    (TestGovernance, governance(lambda context: next(COIN)), "recount"),
    (TestGovernance, governance(lambda context: "tie"), "winner_is_an_option"),
    (TestGovernance, governance(lambda context: context["votes"].clear()), "not_changed"),
    (TestGovernance, governance(lambda context: None), "fallback"),
    (TestGovernance, governance(lambda context: context.get("tie_breaker", "no")), "ignored"),
    (WithStakes, governance(lambda context: "no" if "stakes" in context else None), "decides_alike"),
    (InOrder, governance(first_vote), "decides_alike"),
    (WithNumbers, governance(lambda context: Decimal(2)), "decides_alike"),
    (Ranked, governance(first_vote), "decides_alike"),
    (TestClosedAdmission, admission(lambda agent_id, context: agent_id != "bob"), "admits_alike"),
    (WithMembers, admission(lambda agent_id, context: "ann" in context["members"]), "admits_alike"),
    (TestTrust, variant(TrustModel, get_trust=trust_in_ann), "a_name_counts"),
    (TestOpenAdmission, variant(Admits, to_options=None), "options_survive"),
    (TestOpenAdmission, Admits, "true_or_false"),
    (TestOpenAdmission, Admits, "ignores_the_members"),
    (TestOpenAdmission, Admits, "no_token"),
    (TestTrust, variant(TrustModel, get_trust=lambda self, agent_id: 50), "stranger"),
    (TestTrust, variant(TrustModel, record_outcome=lambda *_, key: True), "counts_once"),
    (TestTrust, variant(TrustModel, converge_options=None, to_options=None), "share"),
    (TestHooks, variant(object, converge_agent_started=lambda self: None), "marked"),
    (TestHooks, hook("message_received", lambda self, message: message.payload.clear()), "every_event"),
    (TestHooks, hook("message_sent", lambda self, message: message.payload["text"]), "every_event"),
    (TestHooks, hook("tool_called", lambda self, outcome: len(outcome.value)), "every_event"),
    (TestHooks, hook("runtime_stopped", lambda self: self.opened), "start_that_fails"),
    (AgentContract, variant(Agent, on_start=leak_a_task), "after_a_stop"),
    (Handles, {JoinPool: lambda decision: decision.pool_id[0]}, "refusal"),
    (Handles, {JoinPool: lambda decision: None}, "examples_hold"),
]


@pytest.mark.parametrize(("contract", "driver", "test"), MISTAKES)
def test_a_mistake_is_found(contract: type, driver: object, test: str) -> None:
    suite = contract()

    def arguments(function: Any) -> list[object]:
        return [fixture(name) for name in inspect.signature(function).parameters if name != "self"]

    def fixture(name: str) -> object:
        function = inspect.unwrap(getattr(contract, name))
        return "mistaken" if name == "plugin" else function(suite, *arguments(function))

    (method,) = (getattr(suite, name) for name in dir(suite) if name.startswith("test_") and test in name)
    with default_manager().override(suite.kind, "mistaken", driver):
        given = arguments(method)
        with pytest.raises(AssertionError):
            method(*given)


def test_a_trust_model_has_to_take_the_time_of_an_outcome() -> None:
    driver = variant(TrustModel, record_outcome=lambda self, agent_id, success, *, key=None: True)
    with default_manager().override("trust", "mistaken", driver), pytest.raises(TypeError, match="'at'"):
        TrustContract().test_a_name_counts_for_the_key_that_a_pool_passes(driver(), "mistaken")
