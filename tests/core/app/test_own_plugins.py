"""An app uses the listeners, admission policies and stores that its program brings."""

import pytest
from attrs import frozen

from converge.app import App, Member
from converge.core.store import Store, VersionedStore
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import Secret, default_manager, hookimpl
from converge.policy.admission import AdmissionPolicy
from converge.runtime.errors import ConfigError


class Audit:
    def __init__(self):
        self.results = []

    @hookimpl
    def converge_task_reported(self, result):
        self.results.append(result)


async def double(number: int) -> int:
    return 2 * number


def run_with_hooks(*hooks):
    app = App("memory", hooks=hooks)
    return app.run(app.task(double).submit(2))


def test_listeners_can_be_objects_beside_plugins():
    first, second = Audit(), Audit()
    assert run_with_hooks(first, "log", second) == 4
    assert first.results == second.results == [4]


@pytest.mark.parametrize(("hook", "text"), [(Audit, r"give an object, as in Audit\(\)"), (object(), "hook")])
def test_what_is_no_listener_is_refused(hook, text):
    with pytest.raises(ConfigError, match=rf"App\(hooks=…\).*{text}"):
        run_with_hooks(hook)


class Voter(Member):
    def vote(self, question, options):
        return options[0]


def vote_in(app, **policies):
    board = app.pool("board", governance="democratic", **policies)
    board.add(app.add("ann", Voter))
    return app.run(board.vote("Sell?", ["yes", "no"]))


@frozen
class PasswordOptions:
    token: Secret


@frozen
class Password(AdmissionPolicy):
    converge_options = PasswordOptions

    token: Secret

    def to_options(self):
        return {"token": self.token}

    def can_admit(self, agent_id, context):
        return context["token"] == self.token.reveal()


def test_members_give_the_token_of_any_admission_policy(monkeypatch):
    monkeypatch.setenv("PASSWORD", "sesame")
    with default_manager().override("admission", "password", Password):
        assert vote_in(App("memory"), admission={"use": "password", "token": {"env": "PASSWORD"}}) == "yes"


def test_a_store_need_not_be_hashable():
    class Unhashable(MemoryStore):
        __hash__ = None

    assert vote_in(App(Unhashable())) == "yes"


def test_the_default_put_if_absent_of_a_versioned_store_loses_to_another_process():
    class Overtaken(MemoryStore):
        """Does not list the key that another process has just written."""

        def list(self, prefix=""):
            return []

    store = Overtaken()
    assert Overtaken.put_if_absent is VersionedStore.put_if_absent is not Store.put_if_absent
    assert [store.put_if_absent("k", value) for value in (1, 2)] == [True, False]
    assert store.get("k") == 1
