import pytest

from converge.core.task import TaskState
from tests.chat.pages import serving
from tests.chat.shop import Shop


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return Shop(tmp_path_factory.mktemp("shop"))


@pytest.fixture(scope="module")
def server(shop):
    with serving(shop) as mount:
        yield mount


@pytest.fixture
def mount(shop, server):
    """Takes the options of a `chat_api`, and returns a page of it. The tests of a file share the server."""
    shop.model.asked.clear()
    yield server
    # By id, since a list of each state would miss a task that moves between them.
    for task in map(shop.app.tasks.get_task, shop.app.tasks.find_ids("")):
        if task is not None and task.state in (TaskState.PENDING, TaskState.ASSIGNED):
            shop.app.tasks.cancel_task(task.id)
    (shop.folder / "effects").unlink(missing_ok=True)


@pytest.fixture
def page(mount):
    return mount()
