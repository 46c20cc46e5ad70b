"""Below a warning box of a guide, the wrong form loses money and the right form does not."""

import asyncio
import re
import sys
from types import SimpleNamespace

import pytest

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.docs.reader import ROOT, blocks_of


def forms(page):
    """The wrong and the right block of the page's box."""
    return [block.text for block in blocks_of(page) if block.text.startswith(("# Wrong", "# Right"))]


@pytest.fixture
def app(converge_sandbox):
    return App()


@pytest.fixture
def load(app, monkeypatch):
    """Run both forms of a guide, with `given` in place of the names that the guide has defined before."""

    def load(guide, **given):
        names = {"app": app, "__name__": "guide", **given}
        for module in ("hello", "shop", "jobs"):
            monkeypatch.setitem(sys.modules, module, SimpleNamespace(**names))
        for form in forms(ROOT / "docs" / guide):
            exec(form, names)
        return names

    return load


class Payments:
    """Makes one charge for each idempotency key, and one for each call without a key."""

    def __init__(self):
        self.charges = {}

    def charge(self, cents, idempotency_key=None):
        self.charges.setdefault(idempotency_key or object(), cents)
        return "paid"


async def restart_once(app, submit, is_halfway):
    """Stop the workers when the task is halfway, and finish the task with new ones."""
    async with app:
        handle = await submit().stored()
        while not is_halfway():  # noqa: ASYNC110  # in virtual time
            await asyncio.sleep(1)
    async with app:
        return await handle


def test_each_box_is_followed_by_the_wrong_form_and_then_the_right_one():
    for page in ROOT.glob("docs/*.md"):
        for after_box in page.read_text().split("> [!WARNING]\n")[1:]:
            assert re.findall(r"```python\n# (\w+)", after_box)[:2] == ["Wrong", "Right"], page


@pytest.mark.quick
@pytest.mark.parametrize(("name", "charges"), [("pay", 2), ("pay_once", 1)])
def test_a_task_that_runs_again_pays_once_with_its_key(app, load, name, charges):
    payments = Payments()
    pay = load("workers.md", payments=payments)[name]
    runs = []

    @app.task(retries=1)
    def pay_and_lose_the_result() -> None:
        runs.append(pay(500))
        if len(runs) == 1:
            raise ConnectionError

    app.run(pay_and_lose_the_result.submit())
    assert (runs, len(payments.charges)) == (["paid", "paid"], charges)


@pytest.mark.parametrize(("name", "most_charges"), [("pay", 2), ("pay_once", 1)])
def test_a_step_that_a_crash_repeats_pays_once_with_its_key(converge_sandbox, app, load, name, most_charges):
    payments, charges = Payments(), []
    pay = load("pay-once.md", payments=payments)[name]

    @app.workflow
    async def order() -> str:
        return await pay(500)

    def scenario():
        payments.charges.clear()
        app.run(order.submit())
        charges.append(len(payments.charges))

    converge_sandbox.crash_at_every_step(scenario)
    assert max(charges) == most_charges


@pytest.mark.parametrize(("name", "drafts"), [("advertise", 2), ("advertise_once", 1)])
async def test_only_a_workflow_keeps_the_answers_of_an_agent(app, load, name, drafts):
    requests = []

    async def reply(messages):
        requests.append(messages[-1].content.split()[0])
        await asyncio.sleep(600)
        return "Buy tea."

    clerk = app.add("clerk", LLMAgent, ScriptedProvider(reply), timeout_sec=3600)
    advertise = load("llm.md", clerk=clerk)[name]
    assert await restart_once(app, lambda: advertise.submit("tea"), lambda: "Shorten" in requests) == "Buy tea."
    assert requests.count("Write") == drafts


@pytest.mark.parametrize(("name", "times"), [("translate_book", 2), ("translate_book_once", 1)])
async def test_only_a_workflow_keeps_its_finished_pages_in_a_deploy(app, load, name, times):
    paid = []

    async def translate(page):
        paid.append(page)
        await asyncio.sleep(600)
        return page.upper()

    book = load("service.md", translator=SimpleNamespace(translate=translate))[name]
    assert await restart_once(app, lambda: book.submit(["a", "b"]), lambda: "b" in paid) == ["A", "B"]
    assert paid.count("a") == times


@pytest.mark.parametrize(("form", "paid"), [(0, 900), (1, 50)], ids=["wrong", "right"])
async def test_only_a_total_for_a_period_caps_the_refunds_of_many_sessions(app, form, paid):
    refunds, names = [], {}

    @tool
    async def refund(euros: int) -> None:
        """Pay back."""
        refunds.append(euros)

    def reply(messages):
        return "Done." if messages[-1].role == "tool" else Reply("", (ToolCall("1", "refund", {"euros": 50}),))

    exec(forms(ROOT / "docs/users.md")[form], names)
    desk = app.add("desk", LLMAgent, ScriptedProvider(reply), tools=[refund])
    async with app:
        for session in range(18):
            await desk.options(user="ann", session=str(session), may=names["may"]).ask("Refund me.")
    assert sum(refunds) == paid


@pytest.mark.parametrize(("name", "tasks"), [("begin", 2), ("begin_once", 1)])
async def test_only_a_key_makes_one_task_of_a_double_click(app, load, name, tasks):
    @app.task
    async def export(pages: int) -> None: ...

    begin = load("web.md", export=export)[name]
    async with app:
        answers = [await begin(order=7, pages=2) for _ in range(2)]
    assert len({answer["id"] for answer in answers}) == tasks
