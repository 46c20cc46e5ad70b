"""An agent that a config file names takes the tasks that are sent to that name."""

import asyncio
import sys
from contextlib import asynccontextmanager

import pytest

from converge.adapters import AgentTraits
from converge.app import App, Worker, agent_by_name
from converge.application.application import Application
from converge.application.config import load_config
from converge.core.task import Task
from converge.inspection import StoreView
from converge.plugins import PluginError

pytestmark = pytest.mark.quick

COURIERS = """
from converge.app import Member
from converge.extensions.llm import LLMAgent


class Courier(Member):
    def bid(self, item):
        return 1 if self.name == item else 5

    async def work(self, task):
        return self.name


class Cooled(Courier):
    capabilities = ["frozen"]


class Priced(Courier):
    def __init__(self, identity, base):
        super().__init__(identity)


class Toned(LLMAgent):
    def __init__(self, identity, provider, tone="kind", **options):
        super().__init__(identity, provider, **options)
"""
MODEL = 'model = { use = "scripted", replies = ["Hello."] }'


@pytest.fixture
def running(tmp_path, monkeypatch):
    """Run a config file with these entries, and yield an app on its store."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "couriers.py").write_text(COURIERS)

    @asynccontextmanager
    async def run(*entries):
        tables = ['[store]\nuse = "sqlite"\npath = "market.db"\n[transport]\nuse = "store"\n[[pools]]\nid = "fleet"']
        (tmp_path / "converge.toml").write_text("\n[[agents]]\n".join([*tables, *entries]))
        application = Application(load_config(tmp_path / "converge.toml", environment={}))
        stop = asyncio.Event()
        workers = asyncio.create_task(application.run(stop=stop))
        try:
            async with asyncio.timeout(60):
                while not application.runtimes and not workers.done():  # noqa: ASYNC110  # it has no event for that
                    await asyncio.sleep(0.01)
                if workers.done():
                    workers.result()
                async with App(f"sqlite:{tmp_path / 'market.db'}") as app:
                    yield app
        finally:
            stop.set()
            await workers

    yield run
    sys.modules.pop("couriers", None)


async def test_each_winner_of_an_auction_takes_its_job(running):
    courier = 'class = "couriers:Courier"\npools = ["fleet"]'
    async with running(f'name = "bike"\n{courier}', f'name = "van"\ncount = 2\n{courier}') as app:
        for name in ("bike", "van-1", "van-2"):
            sale = await app.pool("fleet").auction(name, reverse=True)
            assert await agent_by_name(sale.winner, app).ask("books") == name
        assert await agent_by_name("van", app).ask("books") in ("van-1", "van-2")


@pytest.mark.slow
async def test_a_winner_with_an_identity_for_each_machine_takes_its_job(running):
    async with running('name = "van"\nclass = "couriers:Courier"\npools = ["fleet"]\nidentity = "machine"') as app:
        sale = await app.pool("fleet").auction("books", reverse=True)
        assert sale.winner.startswith("van@")
        assert await agent_by_name(sale.winner, app).ask("books") == "van"


@pytest.mark.slow
async def test_a_named_agent_keeps_its_own_capabilities_and_the_tasks_for_anybody(running):
    async with running('name = "truck"\nclass = "couriers:Cooled"') as app:
        assert [await agent_by_name(name, app).ask("fish") for name in ("truck", "frozen")] == ["truck"] * 2
        task_id = await asyncio.to_thread(app.tasks.submit, Task(objective="anything"))
        assert (await app.tasks.wait_async(task_id)).result == "truck"


@pytest.mark.slow
async def test_a_model_is_asked_by_its_name_and_can_name_a_colleague(running):
    desk = f'name = "desk"\nuse = "llm"\nhandoffs = ["billing"]\n{MODEL}'
    async with running(desk, f'name = "billing"\nuse = "llm"\n{MODEL}') as app:
        assert await agent_by_name("desk", app).ask("Hi") == "Hello."


@pytest.mark.slow
async def test_a_name_that_another_entry_lists_stays_with_that_entry(running):
    courier = 'class = "couriers:Courier"'
    async with running(f'name = "express"\n{courier}', f'name = "bike"\ncapabilities = ["express"]\n{courier}') as app:
        assert [found.name for found in await app.find(capability="express")] == ["bike"]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "asked"), [(1, "van"), (2, "van"), (2, "van-2")])
async def test_why_names_the_capability_that_an_entry_does_not_list(running, count, asked):
    async with running(f'name = "van"\nclass = "couriers:Courier"\ncapabilities = ["heavy"]\ncount = {count}') as app:
        handle = await agent_by_name(asked, app).submit("books").stored()
        view = StoreView(app.tasks.store)
        while not any("heavy" in agent.capabilities for node in view.nodes() for agent in node.agents):
            await asyncio.sleep(0.05)  # until the first heartbeat
            view.refresh()
        why = view.sentence(view.task(handle.id))
    assert f"Nobody offers `{asked}`; `van` runs, but that name is missing from its `capabilities`" in why


def test_an_app_says_how_to_reach_an_agent_that_it_does_not_have():
    with pytest.raises(KeyError, match=r"write agent_by_name\('bike', app\)"):
        App().agents["bike"]


@pytest.mark.parametrize(
    ("entry", "name"),
    [('class = "couriers:Priced"\nbase = 5', "Priced"), (f'class = "couriers:Toned"\ntone = "dry"\n{MODEL}', "Toned")],
    ids=["no options", "inherited options"],
)
async def test_an_undeclared_option_of_your_own_class_names_the_cure(running, entry, name):
    with pytest.raises(PluginError, match=f"is not an option.*`converge_options` in {name}"):
        async with running(entry):
            pass


async def test_the_warning_of_an_agent_is_logged_once_for_all_its_replicas(caplog):
    class Mailer(Worker):
        converge_traits = AgentTraits(list_warnings=lambda: ["its mails have no sender"])

    app = App()
    app.add("mailer", Mailer, count=3)
    async with app:
        assert [text for text in caplog.messages if "no sender" in text] == ["mailer: its mails have no sender"]
