"""What a customer's request reads does not grow with the records of other users."""

import asyncio
import threading
import traceback
from contextlib import ExitStack
from uuid import uuid4

import pytest
from local_postgres import LocalPostgres

from converge.app import App, sleep, tool
from converge.coordination.approvals import Approvals
from converge.core.decisions import InvokeTool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.inspection import StoreView
from tests.chat.pages import approve_as_staff, question, shown, waiting_request
from tests.dashboard.browser import wait_until

OF_OTHERS = "of-another-user"
READS = ("get", "get_versioned", "get_many", "changes", "changes_under", "list")


def obey(messages):
    """A message in capitals calls that tool."""
    last = messages[-1]
    name = last.content.split()[0]
    if last.role != "user" or not name.isupper():
        return "Done."
    arguments = {"request": "REFUND"} if name in ("BILLING", "OWN") else {}
    return Reply("", (ToolCall("1", name.lower(), arguments),))


class Own(LLMAgent):
    """It has no journal, and so asks for approvals as a coding agent does."""

    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


class Shop:
    def __init__(self, address, folder):
        self.app = app = App(address)
        app._file = folder / "shop.py"  # so that its keys are there too
        self.has_begun = threading.Event()

        async def hang() -> str:
            """Never end."""
            self.has_begun.set()
            await asyncio.Event().wait()

        @app.step(approval=True)
        async def pay() -> None: ...

        @app.workflow
        async def claim() -> None:
            """Wait for the staff."""
            await pay()

        @app.workflow
        async def nap() -> None:
            """Sleep."""
            self.has_begun.set()
            await sleep("a day", 86_400)

        @tool(approval=True)
        async def cancel() -> None:
            """Ask the customer."""

        @tool(approval=True)
        async def refund() -> None:
            """Ask the staff."""

        billing = app.add("billing", LLMAgent, ScriptedProvider(obey), tools=[refund])
        own = app.add("own", Own, ScriptedProvider(obey), tools=[refund])
        tools = [tool(hang), app.task(name="subtask")(hang), claim, nap, cancel, refund, billing, own]
        self.agent = app.add("desk", LLMAgent, ScriptedProvider(obey), tools=tools, hidden=["customer"])


@pytest.fixture(scope="module", params=["sqlite", "postgres"])
def shop(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    with ExitStack() as stack:
        address = f"sqlite:{folder}/shop.db"
        if request.param == "postgres":
            address = f"{stack.enter_context(LocalPostgres()).url}?schema=test_{uuid4().hex}"
        shop = Shop(address, folder)
        approvals = Approvals(shop.app.tasks.store)
        for number in range(3):
            approvals.ask("clerk", InvokeTool("ship", {"order": OF_OTHERS}), task_id=f"other-{number}")
        yield shop


@pytest.fixture
def mount(shop, server):
    shop.has_begun.clear()
    return server


@pytest.fixture(autouse=True)
def leaks(shop, monkeypatch):
    """Fails a test in which the chat's own code reads an approval of another user. Workers follow them all."""
    found = []
    store = type(StoreView(shop.app.tasks.store).store)

    def watching(read):
        def watch(*arguments, **options):
            result = read(*arguments, **options)
            if OF_OTHERS in repr(result):
                modules = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(None)]
                found.extend(module for module in modules if module.startswith("converge.chat"))
            return result

        return watch

    for name in READS:
        monkeypatch.setattr(store, name, watching(getattr(store, name)))
    yield
    assert found == []


def begin(page, text):
    """Send a message, and leave its answer open."""
    with page.posting(question(text)) as response:
        next(response.iter_lines())


@pytest.mark.soak_except("sqlite-SUBTASK-stop", "sqlite-NAP-refuse", "postgres-HANG-refuse")
@pytest.mark.parametrize("if_busy", ["refuse", "stop"])
@pytest.mark.parametrize("text", ["HANG", "SUBTASK", "NAP"])
def test_a_message_over_an_answer_that_needs_nobody(shop, mount, text, if_busy):
    page = mount(if_busy=if_busy)
    begin(page, text)
    assert shop.has_begun.wait(60)
    response = page.post(question("Well?"))
    assert (response.status_code, "staff" in response.text) == (409 if if_busy == "refuse" else 200, False)
    assert len(page.history()) == (1 if if_busy == "refuse" else 4)  # without an open answer
    page.stop().raise_for_status()


@pytest.mark.soak_except("sqlite-CLAIM-pay", "sqlite-OWN-refund", "postgres-REFUND-refund", "postgres-BILLING-refund")
@pytest.mark.parametrize(
    ("text", "name"), [("REFUND", "refund"), ("BILLING", "refund"), ("CLAIM", "pay"), ("OWN", "refund")]
)
def test_a_message_is_refused_while_the_answer_or_a_subtask_waits_for_the_staff(shop, mount, text, name):
    page = mount(if_busy="stop")
    begin(page, text)
    waiting_request(shop.app, name)
    view = StoreView(shop.app.tasks.store)
    wait_until(lambda: "own" in [agent.name for node in view.nodes() for agent in node.agents])
    refusal = page.post(question("Well?"))
    assert (refusal.status_code, "waits for our staff" in refusal.text) == (409, True)

    approve_as_staff(shop.app, name)
    assert shown(page.say("Thanks.")) == ["Done."]


@pytest.mark.soak_except("postgres")
def test_the_user_decides_or_writes_in_place_of_a_decision(mount):
    page = mount()
    assert shown(page.decide(page.say("CANCEL")))[-1] == "Done."
    assert shown(page.say("CANCEL")) == ["tool-cancel approval-requested"]
    assert shown(page.say("Rather not.")) == ["Done."]
