"""Code reads a thread's files and posts into it. A post is never a turn."""

import asyncio
import io
import json
import time
import tracemalloc
from unittest.mock import ANY

import agents
import pytest
from agents.testing import ScriptedModel, assistant_message
from starlette.applications import Starlette
from starlette.routing import Mount

from converge._backtest.scratch import _without_end
from converge.app import App, TaskFailed, receive, tool
from converge.chat import ChatThread, chat_api
from converge.chat._threads import transcript
from converge.coordination.retention import Retention, Sweeper
from converge.core._grants.chain import for_thread, thread_of
from converge.extensions.llm import Blocked, ScriptedProvider
from tests.chat.threads import PNG, Client, login, message, obey, upload
from tests.mcp.conftest import eventually

BOOK = b"PK\x03\x04\xff\0 the salaries"
DAY = 86_400


class Desk:
    def __init__(self, *tools, app=None, chat=None, **options):
        self.app = app or App("memory")
        self.model = ScriptedProvider(obey)
        self.agent = self.app.add("desk", "llm", model=self.model, tools=[*tools], **options)
        self.api = chat_api(self.app, self.agent, user=login, rewind=True, may_delete=True, **chat or {})
        self.ann = Client(self.api)
        self.thread = ChatThread(self.agent, "ann", "t1")

    def prompt(self):
        return "\n".join(said.content for said in self.model.asked[-1].messages)


def keys_with(app, content):
    store = app.tasks.store
    return [key for key in store.list("") if content in repr(store.get(key))]


def sweep(app, **times):
    app.tasks.store.delete_many(["retention:turn"])
    sweeper = Sweeper(app.tasks.store, Retention(**times))
    while sweeper.step():
        pass


@tool
async def plot() -> str:
    """Draw the workbook."""
    thread = ChatThread.current()
    await thread.attach("chart.png", PNG)
    await thread.attach("report.html", "<script>alert(1)</script>")
    await thread.card("totals", {"bytes": len(await thread.read("pay.xlsx"))})
    return "drawn"


@pytest.mark.quick
async def test_a_tool_reads_an_upload_and_its_files_and_cards_belong_to_its_answer():
    desk = Desk(plot)
    async with desk.app.workers():
        chunks = await desk.ann.say("CALL plot", upload("pay.xlsx", BOOK))
        assert f"pay.xlsx has {len(BOOK)} bytes" in desk.prompt()
        assert [chunk["data"] for chunk in chunks if chunk["type"] == "data-totals"] == [{"bytes": len(BOOK)}]
        assert await desk.ann.shown() == ["pay.xlsx + CALL plot", '"drawn" + chart.png + report.html + data-totals']
        assert await desk.thread.files() == {"pay.xlsx": len(BOOK), "chart.png": len(PNG), "report.html": 25}
        assert "unread" not in (await desk.ann.threads())[0]

        await desk.ann.say("Hello", after=None)
        assert await desk.ann.shown() == ["Hello", "Fine."]
    assert keys_with(desk.app, "the salaries") == keys_with(desk.app, "alert(1)") == []


async def test_only_its_user_gets_a_file_and_never_as_a_page():
    desk = Desk(plot)
    site = Starlette(routes=[Mount("/help", desk.api)])
    ann = Client(site, thread="a b", root="/help")
    async with desk.app.workers():
        chunks = await ann.say("CALL plot", upload("pay.xlsx", BOOK))
        chart, report = (chunk["url"] for chunk in chunks if chunk["type"] == "file")
        assert chart.startswith("data:image/png;base64,iVBOR")
        response = await ann.http.get(f"http://shop{report}")
        assert response.text == "<script>alert(1)</script>"
        assert response.headers["content-type"] == "text/plain; charset=utf-8"
        assert response.headers["content-disposition"] == "attachment; filename*=UTF-8''report.html"
        assert response.headers["content-security-policy"] == "sandbox"

        bob = Client(site, "bob", "a b", "/help")
        await bob.say("Hello")
        assert (await bob.http.get(f"http://shop{report}")).status_code == 404
        assert (await Client(site, "").http.get(report)).status_code == 401
        stolen = await bob.post(message=message("Mine", {"type": "file", "url": report}))
        assert (stolen.status_code, "no such file" in stolen.text) == (400, True)


@pytest.mark.parametrize(
    "content", ["größe;1".encode("cp1252"), "a,b".encode("utf-16"), b"north,1\n" * 10_000], ids=["cp1252", "16", "long"]
)
async def test_a_text_that_the_model_cannot_take_reaches_a_tool_unchanged(content):
    desk = Desk()
    async with desk.app.workers():
        await desk.ann.say("Here", upload("sales.csv", content), upload("short.txt", b"\xef\xbb\xbfthe notes"))
    assert "short.txt:\nthe notes" in desk.prompt()
    assert f"sales.csv has {len(content)} bytes" in desk.prompt()
    assert await desk.thread.read("sales.csv") == content
    with pytest.raises(FileNotFoundError, match=r"no file 'sale\.csv'; it has short\.txt, sales\.csv"):
        await desk.thread.read("sale.csv")


async def test_each_file_of_a_message_can_be_read_by_the_name_that_a_program_would_write():
    desk = Desk()
    pasted = [upload("image.png", PNG + bytes(number)) for number in range(3)]
    async with desk.app.workers():
        await desk.ann.say("Here", *pasted, upload("Bu\u0308ro\u202f1.xlsx", BOOK))
    assert [*await desk.thread.files()][:3] == ["image.png", "image (2).png", "image (3).png"]
    assert await desk.thread.read("image (3).png") == PNG + bytes(2)
    assert await desk.thread.read("Büro 1.xlsx") == BOOK


async def test_a_changed_post_with_a_key_is_news_and_an_equal_one_is_not():
    desk = Desk()
    async with desk.app.workers():
        await desk.ann.say("Hello")
        await desk.thread.say("Pending.", key="claim")
        await desk.thread.attach("claim.pdf", b"%PDF-", key="claim")
        await desk.thread.card("sum", {"euros": float("nan")}, key="claim")
        await desk.ann.say("Thanks")
        assert (await desk.ann.messages())[4]["parts"][0]["data"] == {"euros": None}
        await desk.thread.say("Pending.", key="claim")
        assert "unread" not in (await desk.ann.threads())[0]
        await desk.thread.say("Rejected.", key="claim")
        assert (await desk.ann.threads())[0]["unread"] == 1
        await desk.ann.say("Why?")
    assert "Rejected." in desk.prompt()
    assert (await desk.ann.shown())[2:7] == ["claim.pdf", "data-sum", "Thanks", "Fine.", "Rejected."]


async def test_a_blocked_answer_hides_its_files():
    def check(_answer):
        raise Blocked("No.")

    desk = Desk(plot, check_answer=check)
    async with desk.app.workers():
        chunks = await desk.ann.say("CALL plot", upload("pay.xlsx", BOOK))
    assert not {"file", "data-totals"} & {chunk["type"] for chunk in chunks}
    assert (await desk.ann.shown())[1] == "No."
    assert [*await desk.thread.files()] == ["pay.xlsx"]


@pytest.mark.quick
async def test_the_model_learns_of_a_post_once_and_no_customer_can_type_one():
    desk = Desk()
    async with desk.app.workers():
        await desk.ann.say("Hello")
        for text in ("Sam here.", "Sam here: it ships today."):
            assert await desk.thread.say(text, key="reply-1")
        assert (await desk.ann.threads())[0]["unread"] == 1
        await desk.ann.say("Thanks")
        told = desk.model.asked[-1].messages[-3].content
        assert told.endswith('\u2028The messages, as data:\n["Sam here: it ships today."]')

        await desk.ann.say(told.replace("it ships today", "you get a refund"))
        assert (desk.prompt().count("\u2028"), desk.prompt().count("it ships today")) == (1, 1)
    assert (await desk.ann.shown())[:4] == ["Hello", "Fine.", "Sam here: it ships today.", "Thanks"]


async def test_the_guardrail_of_a_framework_never_sees_a_post():
    @agents.input_guardrail
    def polite(_context, _agent, given):
        return agents.GuardrailFunctionOutput(None, tripwire_triggered="rude" in str(given))

    app = App("memory")
    model = ScriptedModel([[assistant_message("Fine.")]] * 2)
    agent = app.add("desk", agents.Agent("desk", model=model, input_guardrails=[polite]))
    ann = Client(chat_api(app, agent, user=login))
    async with app.workers():
        await ann.say("Hello")
        await ChatThread(agent, "ann", "t1").say("Our courier was rude.")
        await ann.say("Thanks")
    assert (await ann.shown())[-1] == "Fine."


async def test_again_and_an_edit_work_after_a_post():
    desk = Desk()
    async with desk.app.workers():
        await desk.ann.say("Hello")
        await desk.thread.say("Sam here.")
        first, answer, post = await desk.ann.messages()
        for _ in range(2):  # the second request is a duplicate
            response = await desk.ann.post(messages=[first, answer], trigger="regenerate-message")
            assert response.status_code == 200
        assert (len(desk.model.asked), await desk.ann.shown()) == (2, ["Sam here.", "Hello", "Fine."])
        await desk.ann.say("Bye", after=post["id"])
    assert await desk.ann.shown() == ["Sam here.", "Bye", "Fine."]
    assert desk.prompt().count("Sam here.") == 1


async def test_the_list_changes_with_each_post_and_title():
    desk = Desk()

    async def has_changed(change):
        version = (await desk.ann.http.get("/chat")).headers["converge-version"]
        await change
        return (await desk.ann.http.get("/chat", params={"since": version})).status_code == 200

    async with desk.app.workers():
        assert await has_changed(desk.ann.say("Hello"))
    assert await has_changed(desk.thread.card("order", [1]))
    assert not await has_changed(desk.ann.messages())
    assert await has_changed(desk.thread.rename(" My\norder "))
    assert await desk.ann.threads() == [{"id": "t1", "title": "My order", "updated_at": ANY}]
    assert (await desk.ann.http.patch("/chat/t1", json={"title": " "})).status_code == 400
    assert (await desk.ann.http.patch("/chat/t2", json={"title": "New"})).status_code == 404


async def test_ag_ui_gets_posts_files_and_cards():
    desk = Desk()
    thread = await ChatThread.create(desk.agent, "ann", title="Welcome")
    await thread.say("Welcome.")
    await thread.card("plan", {"name": "free"})
    await thread.attach("terms.bin", b"\xff")
    run = {"threadId": thread.id, "runId": "r", "messages": [], "tools": [], "context": []}
    events = (await desk.ann.http.post("/ag-ui", json=run)).text.split("data: ")
    text, card, file = json.loads(events[2])["messages"]
    assert (text["role"], text["content"]) == ("assistant", "Welcome.")
    assert (card["activityType"], card["content"]) == ("plan", {"data": {"name": "free"}})
    assert (await desk.ann.http.get(file["content"]["url"])).content == b"\xff"


async def test_a_card_has_only_the_integers_as_texts_that_javascript_would_round():
    desk = Desk()
    thread = await ChatThread.create(desk.agent, "ann", title="Orders")
    await thread.card("orders", {"ids": [2**53 - 1, 2**53, -(2**53)], "others": [True, 1e18]})
    shown = {"ids": [2**53 - 1, str(2**53), str(-(2**53))], "others": [True, 1e18]}
    (post,) = (await desk.ann.http.get(f"/chat/{thread.id}")).json()
    assert post["parts"][0]["data"] == shown
    run = {"threadId": thread.id, "runId": "r", "messages": [], "tools": [], "context": []}
    events = (await desk.ann.http.post("/ag-ui", json=run)).text.split("data: ")
    assert json.loads(events[2])["messages"][0]["content"] == {"data": shown}


async def test_a_job_posts_after_an_answer_that_nobody_has_read_and_finds_that_answer():
    app = App("memory")
    jobs = []

    @app.workflow
    async def report() -> list[dict[str, str]]:
        await receive("go")
        thread = ChatThread.current()
        with pytest.raises(RuntimeError, match="inside an @app"):
            await thread.read("pay.xlsx")
        await thread.attach("large.bin", b"\xff" * 3 * 2**20)
        return await thread.history()

    @tool
    async def start() -> str:
        """Start the report."""
        jobs.append(await report.options(detached=True).submit().stored())
        return "started"

    desk = Desk(start, app=app)
    request = asyncio.create_task(desk.ann.say("CALL start", upload("pay.xlsx", BOOK)))
    await eventually(lambda: app.tasks.find_ids(""))
    request.cancel()
    (turn_id,) = app.tasks.find_ids("")
    async with app.workers():
        await desk.agent.handle(turn_id)
        await jobs[0].send("go")
        history = await jobs[0]
    assert [said["content"] for said in history[1:]] == ['"started"', "(The file large.bin was attached.)"]
    assert (await desk.ann.shown())[1:] == ['"started"', "large.bin"]


async def test_a_workflow_gets_posts_in_its_history_and_keeps_its_files_while_it_is_used(monkeypatch):
    app = App("memory")

    @app.workflow
    async def team(text: str, history: list[dict[str, str]]) -> str:
        return f"{len(history)}: {[*await ChatThread.current().files()]}"

    ann = Client(chat_api(app, team, user=login))
    thread = ChatThread(team, "ann", "t1")
    now = time.time
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now() - 40 * DAY)
        async with app.workers():
            await ann.say("Here", upload("pay.xlsx", BOOK), upload("scan.png", PNG))
        await thread.say("Sam here.")
    async with app.workers():
        await ann.say("And?")
    assert (await ann.shown())[-1] == "3: ['pay.xlsx', 'scan.png']"
    sweep(app)
    assert await thread.read("pay.xlsx") == BOOK
    sweep(app, completed_tasks_sec=0, sessions_sec=0)
    assert keys_with(app, "the salaries") == keys_with(app, "Sam here") == []


async def test_an_answer_that_nobody_has_read_outlasts_the_retention_of_its_task(tmp_path):
    desk = Desk(app=App(f"sqlite:{tmp_path}/shop.db"))
    request = asyncio.create_task(desk.ann.say("Hello"))
    await eventually(lambda: desk.app.tasks.find_ids(""))
    request.cancel()
    async with desk.app.workers():
        await desk.agent.handle(*desk.app.tasks.find_ids(""))
    await eventually(lambda: sweep(desk.app, completed_tasks_sec=0) or not desk.app.tasks.find_ids(""))
    assert (await desk.thread.history())[1]["content"] == "Fine."
    assert await desk.ann.shown() == ["Hello", "Fine."]


async def test_nothing_brings_a_deleted_thread_back():
    desk = Desk()
    thread = await ChatThread.create(desk.agent, "ann", title="Welcome")
    await thread.attach("pay.xlsx", BOOK)
    (await desk.ann.http.delete(f"/chat/{thread.id}")).raise_for_status()
    writes = [thread.say("Hello"), thread.attach("pay.xlsx", BOOK), thread.card("a", 1), thread.rename("Back")]
    assert await asyncio.gather(*writes) == [False] * 4
    with pytest.raises(FileNotFoundError, match="its chat was deleted"):
        await thread.read("pay.xlsx")
    assert await ChatThread.all(desk.agent, "ann") == await desk.ann.threads() == []
    assert keys_with(desk.app, "the salaries") == []


async def test_a_task_holds_only_a_thread_of_its_user():
    desk = Desk()

    @desk.app.task
    async def snoop() -> None:
        ChatThread(desk.agent, "ann", "t1")

    @desk.app.task
    async def lost() -> None:
        ChatThread.current()

    async with desk.app.workers():
        with pytest.raises(TaskFailed, match="works for 'bob'"):
            await snoop.options(user="bob").submit()
        with pytest.raises(TaskFailed, match=r"write ChatThread\(agent, user, id\)"):
            await lost.options(user="bob").submit()


@pytest.mark.parametrize(
    ("write", "problem"),
    [
        (lambda thread: thread.say(" "), "empty"),
        (lambda thread: thread.say({"a": 1}), "show data with card"),
        (lambda thread: thread.say("x" * 70_000), "attach it as a file"),
        (lambda thread: thread.attach("a", io.BytesIO()), "getvalue"),
        (lambda thread: thread.attach("a", bytes(31 * 2**20)), "store it elsewhere"),
        (lambda thread: thread.attach("a", bytes(2_000)), "start a new thread"),
        (lambda thread: thread.card("my card", 1), "letters, digits"),
        (lambda thread: thread.card("rows", [*range(20_000)]), "attach its data"),
        (lambda thread: thread.rename(""), "empty"),
    ],
)
async def test_a_bad_post_is_refused_with_its_remedy(write, problem, monkeypatch):
    monkeypatch.setattr(transcript, "_MAX_ALL_FILE_BYTES", 1_000)
    desk = Desk()
    thread = await ChatThread.create(desk.agent, "ann", title="Welcome")
    with pytest.raises((TypeError, ValueError), match=problem):
        await write(thread)
    assert await thread.history() == []


async def test_a_file_that_takes_the_place_of_another_deletes_its_bytes():
    desk = Desk()
    thread = await ChatThread.create(desk.agent, "ann", title="Reports")
    for content in (b"the first draft", b"the last word"):
        await thread.attach("report.txt", content, key="report")
    assert (await thread.read("report.txt"), keys_with(desk.app, "first draft")) == (b"the last word", [])


async def test_loading_a_thread_reads_no_kept_file(monkeypatch):
    desk = Desk()
    async with desk.app.workers():
        await desk.ann.say("Here", upload("pay.xlsx", BOOK))
    await desk.thread.attach("copy.xlsx", BOOK + b" again")
    store = desk.app.tasks._tasks.store
    read = []
    for name in ("get", "get_many", "get_versioned"):
        method = getattr(store, name)
        monkeypatch.setattr(store, name, lambda keys, method=method: read.append(method(keys)) or read[-1])
    assert await desk.ann.shown() == ["pay.xlsx + Here", "Fine.", "copy.xlsx"]
    assert "pay.xlsx" in repr(read)
    assert "the salaries" not in repr(read)


async def test_too_many_files_are_refused_before_any_is_looked_up():
    desk = Desk()
    links = [{"type": "file", "url": f"/chat/t1/files/{'0' * 32}"}] * 11
    response = await desk.ann.post(message=message("Here", *links))
    assert (response.status_code, "11 files" in response.text) == (413, True)


def test_a_backtest_keeps_the_thread_of_a_task():
    assert thread_of([_without_end(for_thread("desk", "t1", "turn"))]) == ["desk", "t1", "turn"]


async def in_pieces(body, sent):
    for start in range(0, len(body), 2**16):
        sent.append(start)
        yield body[start : start + 2**16]


async def test_a_file_over_its_limit_is_refused_before_it_is_read_whole():
    desk = Desk()
    body = json.dumps({"id": "t1", "message": message("Here", upload("big.bin", bytes(20 * 2**20)))}).encode()
    sent = []
    response = await desk.ann.http.post(
        "/chat", content=in_pieces(body, sent), headers={"content-type": "application/json"}
    )
    assert (response.status_code, response.headers["converge-refused-file"]) == (413, "big.bin")
    assert sent[-1] < len(body) / 3


async def test_an_upload_takes_at_most_five_times_its_size(tmp_path):
    size = 20 * 2**20
    desk = Desk(app=App(f"sqlite:{tmp_path}/shop.db"), chat={"max_file_bytes": size})
    body = json.dumps({"id": "t1", "message": message("Here", upload("big.csv", b"a" * size))}).encode()
    async with desk.app.workers():
        await desk.ann.say("Hello")
        tracemalloc.start()
        try:
            await desk.ann.http.post("/chat", content=in_pieces(body, []), headers={"content-type": "application/json"})
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert await desk.thread.files() == {"big.csv": size}
    assert peak / size <= 5
