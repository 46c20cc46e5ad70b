"""The first page lists a warning about an effect, and its link leads to the text."""

from converge.app import App
from converge.extensions.storage.memory import MemoryStore
from converge.runtime._work.job import Job
from tests.dashboard.reading import text_of
from tests.dashboard.scene import serving
from tests.dashboard.test_long_tasks import page


async def test_the_need_leads_to_a_task_that_shows_the_warning_as_its_parent_does():
    store = MemoryStore()
    app = App(store)

    @app.task
    async def pay() -> str:
        Job.current().warn_of_effects("pay", "two calls of <b> share a key")
        return Job.current().task_id

    @app.task
    async def order() -> str:
        return await pay.submit()

    async with app.workers():
        pay_id = await (parent := order.submit())

    with serving(store) as address:
        first_page = page(address, "now")
        assert "An effect of pay may be doubled or lost" in text_of(first_page)
        assert f'href="#/task?id={pay_id}">Show' in first_page
        for task_id in (pay_id, parent.id):
            assert "two calls of &lt;b&gt; share a key" in page(address, f"task?id={task_id}")
