"""A user's id belongs to one tenant. Time is virtual."""

import asyncio
import time
from collections import Counter

import pytest

from converge.app import AnswerFailed, App, TaskFailed, current_call, recall, remember
from converge.coordination._usage.records import Amounts, Charge
from converge.coordination.errors import TaskConflict
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter, unreadable_records
from tests.llm.agent.chatting import last_prompt, outcome, run

ACME = {"user": "admin", "tenant": "acme"}
BOLT = {"user": "admin", "tenant": "bolt"}
REFUSED = "in use under another tenant"


class Office:
    def __init__(self, store="memory", **options):
        self.app = app = App(store, **options)
        self.model = ScriptedProvider(lambda _: "Hello.")
        self.desk = app.add("desk", LLMAgent, self.model)
        self.served = served = []

        @app.task
        async def note(fact: str = "") -> dict[str, str]:
            served.append(current_call().tenant)
            if fact:
                await remember("plan", fact)
            return await recall()

        @app.workflow
        async def flow() -> None:
            served.append(current_call().tenant)

        @app.agent
        async def clerk() -> None:
            served.append(current_call().tenant)

        @app.task
        async def parent() -> None:
            await note.options(user="admin").submit()

        self.note, self.flow, self.clerk, self.parent = note, flow, clerk, parent

    def outcomes(self, *grants):
        async def main():
            return [await outcome(self.note.options(**grant).submit()) for grant in grants]

        return [REFUSED if REFUSED in str(got) else got for got in run(self.app, main)]

    def notes(self):
        return self.app.tasks.store.list("user-tenant:")


def by_name(office):
    return office.note.handle(TaskSubmitter(office.app.tasks).submit("note", {}, **BOLT))


WAYS = {
    "task": lambda office: office.note.options(**BOLT).submit(),
    "workflow": lambda office: office.flow.options(**BOLT).submit(),
    "model": lambda office: office.desk.options(**BOLT).ask("Hi."),
    "question": lambda office: office.clerk.options(**BOLT).ask(),
    "subtask": lambda office: office.parent.options(tenant="bolt").submit(),
    "command": by_name,
}


@pytest.mark.quick
@pytest.mark.parametrize("way", WAYS)
def test_a_namesake_is_refused_with_advice_and_learns_no_other_tenant(way):
    office = Office()

    async def main():
        await office.note.options(**ACME).submit("buy")
        with pytest.raises((TaskFailed, AnswerFailed), match=r"tenant in front.*global_user_ids=True") as refused:
            await WAYS[way](office)
        assert "acme" not in str(refused.value)
        assert await office.note.options(**ACME).submit() == {"plan": "buy"}

    run(office.app, main)
    assert (office.served, office.model.asked) == (["acme", "acme"], [])


def test_the_runs_of_a_namesakes_schedule_are_refused():
    office = Office()

    async def main():
        await office.note.options(**ACME).submit()
        office.note.options(**BOLT).schedule("hourly").set("@hourly")
        await asyncio.sleep(4_000)

    run(office.app, main)
    assert {REFUSED in task.error for task in office.app.tasks.list_dead()} == {True}
    assert office.served == ["acme"]


def test_a_question_from_a_process_without_workers_is_refused_too(tmp_path):
    worker, web = (Office(f"sqlite:{tmp_path}/office.db") for _ in range(2))

    async def main():
        await worker.note.options(**ACME).submit()
        async with web.app:
            with pytest.raises(AnswerFailed, match=REFUSED):
                await web.clerk.options(**BOLT).ask()

    worker.app.run(main())
    worker.app.tasks.store.close()
    web.app.tasks.store.close()


def test_a_namesake_gets_nothing_by_a_key_or_a_session_and_stops_no_task():
    office = Office()

    async def main():
        own = office.note.options(**ACME, session="s", key="k", delay=60).submit("buy")
        await own.stored()
        with pytest.raises(TaskConflict):
            await office.note.options(**BOLT, session="s", key="k").submit("buy")
        others = [office.note.options(**BOLT, session="s", if_busy=way).submit("buy") for way in ("join", "replace")]
        assert await own == {"plan": "buy"}
        assert all([isinstance(await outcome(other), TaskFailed) for other in others])

    run(office.app, main)
    assert office.served == ["acme"]


def test_a_refused_namesake_does_not_replace_the_history_of_a_session():
    office = Office()

    async def main():
        chat = office.desk.options(session="s")
        await chat.options(**ACME).ask("First.")
        planted = [{"role": "user", "content": "Planted."}, {"role": "assistant", "content": "Yes."}]
        assert REFUSED in str(await outcome(chat.options(**BOLT, history=planted).ask("Second.")))
        await chat.options(**ACME).ask("Third.")

    run(office.app, main)
    prompt = str(last_prompt(office.model))
    assert ("First." in prompt, "Planted." in prompt, "Second." in prompt) == (True, False, False)


def test_a_request_without_a_tenant_is_served_and_lifts_nothing():
    assert Office().outcomes({"user": "admin"}, ACME, {"user": "admin"}, BOLT) == [{}, {}, {}, REFUSED]


def test_of_two_workers_that_race_for_a_new_id_one_wins():
    class Raced(MemoryStore):
        def compare_and_set(self, key, value, expected):
            if key.startswith("user-tenant:") and rivals:
                assert rivals.pop().app._claim_user_id("admin", "bolt") is None
            return super().compare_and_set(key, value, expected)

    store = Raced()
    rivals = [Office(store)]
    assert Office(store).outcomes(ACME, BOLT) == [REFUSED, {}]


def test_after_an_erasure_in_another_process_the_id_serves_its_new_tenant_alone():
    store = MemoryStore()
    office = Office(store)

    async def main():
        await office.note.options(**ACME).submit("buy")
        [key] = office.notes()
        assert not any(name in f"{key} {store.get(key)}" for name in ACME.values())
        assert App(store).tasks.forget_user("admin")[2] == {}
        assert office.notes() == []
        assert await office.note.options(**BOLT).submit() == {}
        assert REFUSED in str(await outcome(office.note.options(**ACME).submit()))

    run(office.app, main)


def test_an_erasure_that_leaves_a_task_keeps_the_id_for_its_tenant():
    office = Office()

    async def main():
        await office.note.options(**ACME).submit()
        await office.note.options(**ACME, delay=3_600).submit().stored()
        assert office.app.tasks.forget_user("admin")[2]
        assert REFUSED in str(await outcome(office.note.options(**BOLT).submit()))

    run(office.app, main)


@pytest.mark.parametrize(("billed", "right"), [(["acme", None], [REFUSED, {}]), (["acme", "bolt"], [REFUSED, REFUSED])])
def test_an_id_that_only_the_ledger_knows_is_not_free(billed, right):
    office = Office()
    long_ago = time.time() - 5 * 365 * 86_400
    charges = office.app.tasks._tasks.charges
    for tenant in billed:
        charges.add(Charge(long_ago, "desk", "model", Amounts(1), None, "admin", tenant))
    office.app.tasks.submit(office.note._task({}))  # its commit stores the charges

    async def main():
        return [await outcome(office.note.options(**grant).submit()) for grant in (BOLT, ACME)]

    got = office.app.run(main())
    assert [REFUSED if REFUSED in str(result) else result for result in got] == right


def test_an_id_that_only_its_tasks_know_is_not_free():
    store = MemoryStore()
    assert Office(store, global_user_ids=True).outcomes(ACME) == [{}]
    assert store.list("user-tenant:") == []
    assert Office(store).outcomes(BOLT, ACME) == [REFUSED, {}]


@pytest.mark.parametrize("is_in_code", [True, False])
def test_with_global_ids_a_consultant_keeps_her_facts_and_each_tenant_pays(is_in_code, monkeypatch):
    if not is_in_code:
        monkeypatch.setenv("CONVERGE_RUN__GLOBAL_USER_IDS", "true")
    office = Office(global_user_ids=True) if is_in_code else Office()

    async def main():
        await office.note.options(user="admin").submit("Dutch")
        for grant in (ACME, BOLT):
            await office.desk.options(**grant).ask("Hi.")
            await office.clerk.options(**grant).ask()
            assert await office.note.options(**grant).submit() == {"plan": "Dutch"}

    office.app.run(main())
    assert {row["tenant"]: row["requests"] for row in office.app.usage(by="tenant")} == {"acme": 1, "bolt": 1}


def test_a_known_id_costs_a_task_no_further_call_of_the_store():
    class Counting(MemoryStore):
        def __getattribute__(self, name):
            method = super().__getattribute__(name)
            if name not in ("get", "get_many", "get_versioned", "list", "compare_and_set"):
                return method

            def counted(keys, *arguments):
                if "grant-" in str(keys) or "user-tenant:" in str(keys) or "usage:" in str(keys):
                    calls[name] += 1
                return method(keys, *arguments)

            return counted

    calls = Counter()
    office = Office(Counting())

    async def main():
        await office.flow.options(**ACME).submit()
        calls.clear()
        await office.flow.options(**ACME).submit()
        # One call, as without a tenant, for the user's revocation. This store answers it key by key.
        assert calls == {"get_many": 1, "get_versioned": 2}

    run(office.app, main)


def test_a_damaged_record_serves_nobody_and_is_reported():
    office = Office()
    office.outcomes(ACME)
    [key] = office.notes()
    assert [*unreadable_records(office.app.tasks.store)] == []
    office.app.tasks.store.put(key, {"tenant": 3})
    assert "store check" in str(office.outcomes(BOLT))
    assert [error.key for error in unreadable_records(office.app.tasks.store)] == [key]
