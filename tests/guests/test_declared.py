"""`@app.task(by="guests")`: the host has the types and the limits of a function, and guests have its code."""

import asyncio

import pytest

from converge.app import App, Limit, TaskFailed
from converge.dashboard._offered import offered_names
from converge.inspection import StoreView, TaskSubmitter


def ocr(pages: int) -> int:
    raise AssertionError("the host has run it")


@pytest.mark.soak_except("postgres")
async def test_a_guest_does_it_under_the_hosts_types_and_options(host):
    app = App(host.store)
    declared = app.task(by="guests", retries=1, backoff=0, limits=[Limit(running=1)])(ocr)
    async with app.workers():
        assert await app.find(capability="ocr") == []
        lab = await host.by_hand("lab", ["ocr"], does=["ocr"])
        submitter = TaskSubmitter(app.tasks)
        first = submitter.submit("ocr", {"pages": 3})
        ask = await lab.next_ask()
        with pytest.raises(ValueError, match="pages"):
            submitter.submit("ocr", {"pages": "three"}, check=True)
        second = await declared.submit(4).stored()
        assert (await lab.poll([ask.said.id, "0" * 32]))[1]["asks"] == []
        app.tasks.cancel_task(second.id)
        await lab.answer(ask, value="many")
        await lab.answer(await lab.next_ask(), value=900)
        assert await declared.handle(first) == 900


@pytest.mark.parametrize("open_store", ["sqlite"], indirect=True)
async def test_its_result_is_checked_while_the_app_has_no_workers(host):
    app = App(host.store)
    declared = app.task(by="guests")(ocr)
    lab = await host.by_hand("lab", ["ocr"], does=["ocr"])
    async with app:
        handle = declared.submit(3)
        await lab.answer(await lab.next_ask(), value=900.0)
        with pytest.raises(TaskFailed, match="does not fit"):
            await handle


async def test_it_has_a_form_and_its_task_says_that_no_guest_is_there(converge_sandbox):
    app = App()
    declared = app.task(by="guests")(ocr)
    async with app.workers():
        handle = await declared.submit(1).stored()
        await asyncio.sleep(30)
        view = StoreView(app.tasks.store)
        assert "Only guests do" in view.sentence(view.task(handle.id))
        assert offered_names(view.nodes()) == ["ocr"]
        assert [row["name"] for row in view.functions()] == ["ocr"]


def test_its_schedules_submit_tasks_that_the_host_leaves_alone(converge_sandbox):
    app = App()
    declared = app.task(by="guests")(ocr)

    @app.every(60, by="guests")
    def sweep() -> None: ...

    async def main():
        await asyncio.sleep(130)
        return {(task.objective, task.attempt) for task in app.tasks.list_pending_tasks()}

    declared.submit(1)
    assert app.run(main()) == {("sweep", 0), ("ocr", 0)}


@pytest.mark.parametrize(
    "option", [{"isolation": "thread"}, {"concurrency": 2}, {"durable": "strict"}, {"budget": {"money": 1}}]
)
def test_an_option_of_workers_is_refused(option):
    with pytest.raises(TypeError, match=f"ocr: {next(iter(option))} cannot apply"):
        App().task(by="guests", **option)(ocr)


def test_a_misspelling_a_direct_call_a_subscriber_and_a_pool_are_refused():
    app = App()
    with pytest.raises(ValueError, match='by must be "guests"'):
        app.task(by="guest")(ocr)
    declared = app.task(by="guests")(ocr)
    with pytest.raises(TypeError, match=r"write ocr\.submit"):
        declared(3)
    with pytest.raises(TypeError, match="a subscriber runs on the host"):
        app.topic("pages", int).subscribe(each="deployment", by="guests")(ocr)
    app.pool("fleet").add(declared)
    with pytest.raises(TypeError, match="cannot be in the pool fleet"):
        declared.submit(3)
