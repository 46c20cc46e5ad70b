"""A customer deletes a chat. Each test has its own secret words, and searches the whole store for them."""

import asyncio
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import apsw
import httpx
import pytest
from local_postgres import LocalPostgres

from converge.app import App, remember, tool
from converge.chat import ChatUser, chat_api
from converge.chat._threads import deletion
from converge.coordination.errors import UnknownTask
from converge.core.errors import StoreUnavailable
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.chat.pages import PDF, approve_as_staff, assemble, events_in, file_part, question, serving, shown
from tests.chat.threads import Client
from tests.dashboard.browser import wait_until

LIMIT_REACHED = "You have reached your limit for now. Please try again later."


def obey(messages):
    """`TOOL words` calls that tool with the words. Each reply repeats them."""
    last = messages[-1]
    name, _, words = last.content.splitlines()[0].partition(" ")
    if last.role != "user" or not name.isupper():
        return f"You said {last.content}"
    if name == "FAIL":
        return f'{{"cannot": "{words}"}}'
    special = {"TRANSFER_TO_BILLING": {}, "REMEMBER": {"about": "diet", "fact": words}, "PAY": {"euros": 60}}
    return Reply(words, (ToolCall("1", name.lower(), special.get(name, {"words": words})),))


class Shop:
    def __init__(self, address, folder):
        self.app = app = App(address)
        app._file = folder / "shop.py"  # so that its keys are there too
        self.effects = []
        self.has_begun = threading.Event()
        self.may_go_on = threading.Event()

        def reply(messages):
            if messages[-1].content.startswith("Blocking"):  # the event loop, so that the worker notices no stop
                self.has_begun.set()
                self.may_go_on.wait(60)
                return Reply(messages[-1].content, (ToolCall("1", "pay", {"euros": 1}),))
            return obey(messages)

        async def wait():
            self.has_begun.set()
            await asyncio.to_thread(self.may_go_on.wait, 60)

        @app.task
        async def look_up(words: str) -> str:
            """Run as a subtask."""
            return words

        @app.step
        async def slowly(effect: str) -> None:
            await wait()
            self.effects.append(effect)

        @app.workflow
        async def ship(words: str) -> None:
            await slowly("shipped")

        @app.workflow
        async def book(words: str) -> None:
            """Book a trip, and undo that after a stop."""
            try:
                await slowly("booked")
            finally:
                await slowly("unbooked")

        @tool
        async def order(words: str) -> str:
            """Start work that outlasts the answer."""
            await ship.options(detached=True).submit("a parcel").stored()
            return "ordered"

        @tool
        async def pay(euros: int) -> str:
            """Pay."""
            self.effects.append("paid")
            return "paid"

        @tool
        def in_thread(words: str) -> str:
            """Go on after a stop."""
            self.has_begun.set()
            self.may_go_on.wait(60)
            return words

        @tool(approval=True)
        async def cancel(words: str) -> str:
            """Ask the customer."""
            return words

        @tool(approval=True)
        async def refund(words: str) -> str:
            """Ask the staff."""
            return words

        tools = [look_up, book, order, pay, in_thread, cancel, refund, remember]
        memory = {"files": 10_000, "tool_calls": True}
        self.agent = app.add(
            "desk", LLMAgent, ScriptedProvider(reply), tools=tools, handoffs=["billing"], memory=memory
        )
        app.add("billing", LLMAgent, ScriptedProvider(obey), memory=memory)

    def keys_with(self, words):
        store = self.app.tasks.store
        return [key for key, (value, _) in store.get_many(store.list("")).items() if words in f"{key} {value!r}"]

    def wait_until_idle(self):
        """Return when the worker has answered in another thread, after all that it had to do before."""
        self.agent.submit("Hello.").result(60)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    return Shop(f"sqlite:{folder}/shop.db", folder)


@pytest.fixture
def mount(shop, server):
    shop.effects.clear()
    shop.has_begun.clear()
    shop.may_go_on.clear()
    yield lambda **options: server(**{"may_delete": True, "rewind": True, "user": login, **options})
    shop.may_go_on.set()


@pytest.fixture
def words():
    return f"secret{uuid4().hex}"


def login(request):
    return request.headers["x-user"]


def delete(page):
    return page.request("DELETE", f"/chat/{page.thread}")


def listed(page):
    return {thread["id"]: thread["title"] for thread in page.request("GET", "/chat").json()}


def check_that_all_is_erased(shop, page, words):
    first = page.say(words, file_part(PDF + words.encode()), file_part(words.encode(), f"{words}.txt"))
    shop.app.tasks.forget(first["id"])  # as retention does, so that the next turn takes a snapshot
    page.say(f"{words} " * 300)  # so that the edit stores a note with this text
    page.say(f"LOOK_UP {words}")
    page.decide(page.say(f"CANCEL {words}"))
    page.say(f"FAIL {words}")
    edited = question(f"Wrong {words}")
    page.post(edited)
    page.post(question(f"Right {words}") | {"id": edited["id"]})
    page.say(f"And {words}")
    page.say(f"TRANSFER_TO_BILLING {words}")
    page.say(f"Billing {words}")
    bobs = page.as_user("bob")
    bobs.say("Mine.")
    families = {key.partition(":")[0] for key in shop.keys_with(words)}
    assert {"task", "journal", "approval", "agent-session", "memo"} <= families

    assert delete(page).status_code == 204
    assert shop.keys_with(words) == []
    assert (page.history(), page.thread in listed(page)) == ([], False)
    assert (len(bobs.history()), listed(bobs)[page.thread]) == (2, "Mine.")
    assert delete(page).status_code == 204


def test_nothing_of_a_deleted_chat_stays_in_the_store(shop, page, words):
    check_that_all_is_erased(shop, page, words)


def test_nothing_stays_on_postgres(tmp_path, words):
    with LocalPostgres() as server:
        shop = Shop(f"{server.url}?schema=test_{uuid4().hex}", tmp_path)
        with serving(shop) as mount:
            check_that_all_is_erased(shop, mount(may_delete=True, rewind=True, user=login), words)


def test_deleting_a_chat_that_never_was_stores_nothing(shop, page):
    page = page.as_user(uuid4().hex)
    before = shop.app.tasks.store.list("agent-session:")
    assert delete(page).status_code == 204
    assert shop.app.tasks.store.list("agent-session:") == before


def test_a_running_tool_and_another_tabs_stream_bring_nothing_back(shop, page, words):
    with page.posting(question(f"IN_THREAD {words}")) as other_tab:
        events = events_in(other_tab)
        next(events)
        assert shop.has_begun.wait(60)
        assert delete(page).status_code == 204
        shop.may_go_on.set()
        assert [*events][-1]["type"] == "finish"
    shop.wait_until_idle()
    assert (shop.keys_with(words), page.history()) == ([], [])


def test_a_worker_that_notices_only_after_the_deletion_erases_what_it_has_written(shop, page, words):
    async def delete_in_another_server():
        api = chat_api(shop.app, shop.agent, user=lambda request: "ann", may_delete=True)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
            return await client.delete(f"/chat/{page.thread}")

    with ThreadPoolExecutor() as pool:
        pool.submit(page.post, question(f"Blocking {words}"))
        assert shop.has_begun.wait(60)
        assert asyncio.run(delete_in_another_server()).status_code == 204
        shop.may_go_on.set()
    shop.wait_until_idle()
    wait_until(lambda: not shop.keys_with(words), lambda: shop.keys_with(words))


def test_a_chat_that_waits_for_the_staff_stays_as_it_is(shop, page, words):
    with page.posting(question(f"REFUND {words}")) as response:
        events = events_in(response)
        next(events)
        wait_until(lambda: any(key.startswith("approval:") for key in shop.keys_with(words)))
        wait_until(lambda: "staff" in page.post(question("Well?")).text)
        refusal = delete(page)
        assert refusal.status_code == 409
        assert "cannot be deleted while it waits for our staff" in refusal.text
        approve_as_staff(shop.app, "refund")
        assert words in shown(assemble(events))[-1]
    assert delete(page).status_code == 204
    assert shop.keys_with(words) == []


def test_a_chat_that_waits_for_its_user_is_deleted(shop, page, words):
    asking = page.say(f"CANCEL {words}")
    assert shown(asking)[-1] == "tool-cancel approval-requested"
    assert delete(page).status_code == 204
    assert shop.keys_with(words) == []


def test_the_staff_cannot_retry_a_deleted_answer(shop, page, words):
    failed = page.say(f"FAIL {words}")
    delete(page)
    with pytest.raises(UnknownTask):
        shop.app.tasks.requeue(failed["id"])


def test_totals_budgets_and_facts_stay(shop, mount, words):
    may = {"remember": {}, "pay": {"euros": {"total": 80, "per": 30 * 86_400}}}
    page = mount(user=lambda request: ChatUser("cay", may=may, budget={"requests": 6, "per": 30 * 86_400}))
    for text in (f"REMEMBER {words}", "PAY first", "PAY again"):  # two requests each
        page.say(text)
        assert delete(page).status_code == 204
    assert shop.effects == ["paid"]
    [reason] = shown(page.say("Hello."))
    assert reason.startswith(LIMIT_REACHED)
    assert len(shop.keys_with(words)) == 1


def test_a_late_copy_of_a_deleted_message_is_refused_and_a_new_message_starts_afresh(shop, page, words):
    message = question(f"PAY {words}")
    first = assemble(events_in(page.post(message)))
    delete(page)
    for fields in ({}, {"after": None}):
        late = page.post(message, **fields)
        assert (late.status_code, "a chat that was deleted" in late.text) == (409, True)

    second = assemble(events_in(page.post(question("Hello.") | {"id": message["id"]})))
    assert second["id"] != first["id"]  # or its calls would have the keys of the deleted ones
    assert page.post(message).status_code == 409
    assert (shop.effects, shop.keys_with(words), listed(page)[page.thread]) == (["paid"], [], "Hello.")


def test_a_deletion_that_broke_off_stays_in_the_list_until_it_is_repeated(shop, page, words, monkeypatch):
    page.say(words)
    store = shop.app.tasks._tasks

    def crash(_ended):
        raise StoreUnavailable("the store is down")

    with monkeypatch.context() as patch:
        patch.setattr(store, "forget", crash)  # the tasks go after the transcript
        assert delete(page).status_code == 503
    assert shop.keys_with(words)
    assert listed(page)[page.thread] == "(partly deleted)"
    assert page.post(question("Hello.")).status_code == 409

    assert delete(page).status_code == 204
    assert (shop.keys_with(words), page.thread in listed(page)) == ([], False)
    assert shown(page.say("Hello.")) == ["You said Hello."]


def test_an_edit_that_races_the_deletion_stores_no_deleted_message_again(shop, page, words, monkeypatch):
    page.say(words)
    second = question("Second.")
    page.post(second)
    submit = type(shop.agent).submit

    def delete_and_submit(agent, *arguments, **inputs):
        assert delete(page).status_code == 204
        return submit(agent, *arguments, **inputs)

    monkeypatch.setattr(type(shop.agent), "submit", delete_and_submit)
    assert page.post(question("Edited.") | {"id": second["id"]}).status_code == 409
    assert (shop.keys_with(words), page.history()) == ([], [])


def test_detached_work_goes_on(shop, page, words):
    page.say(f"ORDER {words}")
    assert shop.has_begun.wait(60)
    assert delete(page).status_code == 204
    assert shop.keys_with(words) == []
    shop.may_go_on.set()
    wait_until(lambda: shop.effects == ["shipped"])


def test_a_chat_is_erased_only_after_its_stopped_workflow_has_cleaned_up(shop, page, words, monkeypatch):
    with page.posting(question(f"BOOK {words}")):
        assert shop.has_begun.wait(60)
    with monkeypatch.context() as patch:
        patch.setattr(deletion, "_CLEANUP_SEC", 0.0)
        refusal = delete(page)
    assert (refusal.status_code, "still undoing" in refusal.text) == (409, True)
    assert page.thread in listed(page)

    shop.may_go_on.set()
    wait_until(lambda: delete(page).status_code == 204)
    assert (shop.effects[-1], shop.keys_with(words)) == ("unbooked", [])


def files_after_deletion(folder, *, has_reader=False):
    """Delete a chat on SQLite. Return the names of the store's files that still have its text."""
    app = App(f"sqlite:{folder}/shop.db")
    app._file = folder / "shop.py"
    desk = app.add("desk", LLMAgent, ScriptedProvider(obey))
    ann = Client(chat_api(app, desk, user=login, may_delete=True))

    async def chat():
        await ann.say("Mulberry")
        with closing(apsw.Connection(f"{folder}/shop.db", flags=apsw.SQLITE_OPEN_READONLY)) as backup:
            if has_reader:
                backup.execute("BEGIN; SELECT * FROM sqlite_schema").fetchall()
            assert (await ann.http.delete("/chat/t1")).status_code == 204
        assert await ann.threads() == []
        # In another process, since closing a file here would drop SQLite's locks on it.
        search = ["grep", "-ls", "Mulberry", "shop.db", "shop.db-wal"]
        found = await asyncio.to_thread(subprocess.run, search, cwd=folder, capture_output=True, text=True)
        return found.stdout.split()

    return app.run(chat())


def test_sqlite_keeps_no_text_in_its_log(tmp_path):
    assert files_after_deletion(tmp_path) == []


def test_a_reader_of_that_log_refuses_no_deletion_and_is_logged(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("converge.extensions.storage.sqlite._database._LOG_WAIT_SEC", 0)
    assert files_after_deletion(tmp_path, has_reader=True)
    assert "deleted data is still in the store's files" in caplog.text
