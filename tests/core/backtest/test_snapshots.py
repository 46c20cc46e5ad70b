"""A recent turn can be backtested after the earlier ones are deleted, and its snapshot keeps nothing for too long.

The program is unchanged, so a request that is sent to a model shows that a history differs from the real one.
"""

import asyncio
import logging
import random
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from converge.app import TaskFailed
from converge.coordination.retention import Retention, Sweeper
from converge.core.plain import repack
from converge.testing.simulation import run_in_virtual_time
from tests.chat.pages import PDF, question, serving
from tests.core.backtest.generated_notes import FOLDER_VARIABLE, take_notes
from tests.core.backtest.generated_recording import Deployment
from tests.thorough import THOROUGH

DAY = 86_400
LARGE_PDF = PDF + b" lease" * 20_000
GREETING = {"role": "user", "content": "Good morning."}


class Shop(Deployment):
    def chat(self, agent, session="ann"):
        return self.program.agents[agent].options(session=session, user="ann")

    async def say(self, agent, *texts, session="ann", **inputs):
        """Return the id of a turn for each text. One that begins with "Refund" is stopped during its tool call."""
        ids = []
        async with self.program.app.workers():
            for text in texts:
                handle = await self.chat(agent, session).submit(text, **inputs).stored()
                ids.append(handle.id)
                if text.startswith("Refund"):
                    await asyncio.sleep(5)
                    self.tasks.cancel_task(handle.id)
                    await asyncio.sleep(5)
                else:
                    with suppress(TaskFailed):
                        await handle
        return ids

    async def let_pass(self, seconds):
        """Wait, and then run retention."""
        await asyncio.sleep(seconds)
        sweeper = Sweeper(self.store)
        for _ in range(2):  # after a jump of the clock, it skips one round
            await asyncio.sleep(120)
            while sweeper.step():
                pass

    def verdicts_on(self, task_ids):
        """Return the verdicts on these tasks, for which no request may be sent."""
        self.save()
        take_notes(self.folder, "requests")
        verdicts = self.backtest(*task_ids)
        assert take_notes(self.folder, "requests") == []
        return [verdicts[task_id] for task_id in task_ids]

    def assert_same(self, task_ids):
        verdicts = self.verdicts_on(task_ids)
        assert [(verdict["verdict"], verdict["notes"]) for verdict in verdicts] == [("same", [])] * len(task_ids)

    def keys_with(self, words, prefix=""):
        return [key for key in self.store.list(prefix) if words in repack(self.store.get(key))]

    def snapshots(self):
        return [key for key in self.store.list("memo:") if key.endswith("+history")]

    def size(self, keys):
        return sum(len(key) + len(repack(self.store.get(key))) for key in keys)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    shop = Shop(Path(__file__).with_name("snapshot_program.py"), tmp_path, monkeypatch)
    shop.start()
    return shop


def numbered(count, text="Question"):
    return [f"{text} {number}." for number in range(count)]


@pytest.mark.parametrize("agent", ["short", "unlimited", "summary", "front", "pydantic", "openai"])
def test_each_turn_of_a_customer_who_returns_after_retention_is_tried(shop, agent, monkeypatch):
    monkeypatch.setenv("FRAMEWORKS", agent)
    shop.start()

    async def main():
        await shop.say(agent, "Hello.", "Invoice 7 is wrong.", *numbered(5))
        await shop.let_pass(20 * DAY)
        assert shop.store.list("task:") == []
        return await shop.say(agent, *numbered(8, "Again"))

    shop.assert_same(run_in_virtual_time(main()))


def test_a_returning_customer_is_tried_with_her_old_file_and_her_stopped_turn(shop):
    async def main():
        await shop.say("plain", "Read this.", file=LARGE_PDF)
        await shop.say("plain", "Refund it.")
        await shop.let_pass(20 * DAY)
        return await shop.say("plain", *numbered(20))  # the file leaves the window

    task_ids = run_in_virtual_time(main())
    assert len(shop.keys_with(LARGE_PDF)) == 1
    shop.assert_same(task_ids)


def test_a_turn_sees_the_streamed_text_of_a_stopped_turn_that_has_expired_since(shop):
    async def main():
        await shop.say("plain", "Hello.", "Refund it.")
        await shop.let_pass(5 * DAY)
        task_ids = await shop.say("plain", *numbered(2))
        await shop.let_pass(5 * DAY)
        return task_ids

    task_ids = run_in_virtual_time(main())
    assert shop.keys_with(b"One moment.", "memo:")
    shop.assert_same(task_ids)


def test_failed_turns_of_a_returning_customer_are_tried_and_do_not_each_copy_the_history(shop):
    async def main():
        await shop.say("short", *numbered(5))
        await shop.let_pass(20 * DAY)
        return await shop.say("short", *numbered(5, "Fail"), *numbered(4))

    task_ids = run_in_virtual_time(main())
    assert len(shop.snapshots()) == 3
    shop.assert_same(task_ids)


@pytest.mark.parametrize("retention_sec", [7 * DAY, DAY])
def test_in_a_chat_that_goes_on_only_turns_that_are_about_to_expire_are_skipped(shop, retention_sec):
    Sweeper(shop.store, Retention(completed_tasks_sec=retention_sec)).save()

    async def main():
        task_ids = []
        for text in numbered(32, "A long question " * 200):
            task_ids += await shop.say("summary", text)
            await shop.let_pass(retention_sec / 20)
        return [task_id for task_id in task_ids if shop.tasks.get_task(task_id)]

    verdicts = shop.verdicts_on(run_in_virtual_time(main()))
    assert 18 <= len(verdicts) <= 20
    assert {verdict["verdict"] for verdict in verdicts[2:]} == {"same"}


def test_the_turns_between_a_deleted_snapshot_and_the_next_are_skipped_with_the_reason(shop):
    task_ids = run_in_virtual_time(shop.say("short", *numbered(14)))
    shop.tasks.forget_work(task_ids[:4])
    verdicts = shop.verdicts_on(task_ids[4:])
    assert verdicts[0]["notes"] == [
        "an earlier turn of its chat has been deleted, and no snapshot has the history that it saw"
    ]
    assert {verdict["verdict"] for verdict in verdicts[3:]} == {"same"}


def test_a_history_without_a_window_takes_linear_room_and_each_remaining_turn_is_tried(shop):
    task_ids = run_in_virtual_time(shop.say("unlimited", *numbered(120, "A long question " * 20)))
    snapshots = shop.snapshots()
    assert shop.size(snapshots) < shop.size({*shop.store.list()} - {*snapshots}) / 4
    shop.tasks.forget_work(task_ids[:-5])
    shop.assert_same(task_ids[-5:])


def test_a_large_file_in_the_window_is_copied_to_no_further_snapshot(shop):
    async def main():
        await shop.say("short", "Hello.")
        await shop.let_pass(2 * DAY)
        task_ids = await shop.say("short", "Read this.", file=LARGE_PDF)
        for text in numbered(2):
            await shop.let_pass(2 * DAY)
            task_ids += await shop.say("short", text)
        return task_ids

    task_ids = run_in_virtual_time(main())
    assert len(shop.snapshots()) == 3
    assert shop.keys_with(LARGE_PDF, "memo:") == []
    shop.tasks.forget_work(task_ids[:-1])
    shop.assert_same(task_ids[-1:])


@pytest.mark.guarantee("A backtest runs a step")
@pytest.mark.parametrize("seed", range(20 if THOROUGH else 1))
def test_after_random_deletions_a_turn_is_tried_with_its_real_history_or_skipped(shop, seed):
    chance = random.Random(seed)
    texts = ["Question"] * 5 + ["Slow", "Refund", "Fail", "Invoice"]
    agents = ["plain", "short", "unlimited", "summary", "front"]
    turns = {agent: [] for agent in agents}
    not_in_snapshots = set()  # the turns with a large file or a handoff

    async def crash_in_turn(agent, text):
        handles = []

        async def begin():
            handles.append(await shop.chat(agent, agent).submit(text).stored())
            await asyncio.sleep(chance.uniform(0, 1))

        await shop.crash_after(begin())
        async with shop.program.app.workers():
            while not shop.tasks.get_task(handles[0].id).state.is_final:  # noqa: ASYNC110  # its app has crashed
                await asyncio.sleep(1)
        return handles[0].id

    async def take_turn(agent, text):
        if text.startswith("Slow"):
            return [await crash_in_turn(agent, text)]
        inputs = {"account": "DE44"} if agent == "short" else {}
        if chance.random() < 0.15:
            inputs["file"] = chance.choice([PDF, LARGE_PDF]) + text.encode()
        task_ids = await shop.say(agent, text, session=agent, **inputs)
        is_handed_off = agent == "front" and text.startswith("Invoice")
        if is_handed_off or inputs.get("file", b"").startswith(LARGE_PDF):
            not_in_snapshots.update(task_ids)
        return task_ids

    async def main():
        for agent, task_ids in turns.items():
            for number in range(24):
                task_ids += await take_turn(agent, f"{chance.choice(texts)} {number}.")
                if number < 18 and chance.random() < 0.25:
                    shop.tasks.forget_work(task_ids[: chance.randint(0, len(task_ids))])
                await asyncio.sleep(chance.choice([0, 0, 0, DAY / 20]))

    run_in_virtual_time(main(), seed=seed)
    stored = filter(None, (shop.tasks.get_task(task_id) for task_ids in turns.values() for task_id in task_ids))
    verdicts = shop.verdicts_on([task.id for task in stored if task.state.value != "cancelled"])
    not_same = [verdict for verdict in verdicts if verdict["verdict"] != "same"]
    assert {verdict["verdict"] for verdict in not_same} <= {"skipped"}
    assert [verdict for verdict in not_same if "has been deleted" not in verdict["notes"][0]] == []

    # Snapshots may lack a large file, and the history of a handoff's target. Only a replay of their turn has those.
    lost = not_in_snapshots - {verdict["id"] for verdict in verdicts if verdict["verdict"] == "same"}
    must_be_tried = [
        task_ids[number]
        for task_ids in turns.values()
        for number in range(18, len(task_ids))  # nothing has been deleted since they began
        if lost.isdisjoint(task_ids[:number])
    ]
    assert [verdict for verdict in not_same if verdict["id"] in must_be_tried] == []
    assert shop.keys_with(b"DE44", "memo:") == []


@pytest.mark.parametrize("erasure", ["user", "session", "retention"])
def test_snapshots_are_erased_with_their_tasks(shop, erasure):
    async def main():
        await shop.say("front", "Invoice of Ada.", *numbered(12, "Ada"))
        assert len(shop.keys_with(b"Ada", "memo:")) >= 2
        if erasure == "retention":
            await shop.let_pass(8 * DAY)

    run_in_virtual_time(main())
    if erasure == "user":
        shop.tasks.forget_user("ann")
    if erasure == "session":
        shop.tasks.forget_session("ann")
    assert shop.store.list("memo:") == []


def test_a_new_history_deletes_the_snapshots_of_the_old_one_and_is_tried(shop):
    async def main():
        old_ids = await shop.say("short", *numbered(14, "Ada"))
        assert shop.keys_with(b"Ada", "memo:")
        async with shop.program.app.workers():
            cleared = await shop.chat("short").options(history=[GREETING]).submit("Hello.").stored()
            await cleared
        assert shop.keys_with(b"Ada", "memo:") == []
        new_ids = await shop.say("short", *numbered(8))
        shop.tasks.forget_work(old_ids)
        return [cleared.id, *new_ids]

    task_ids = run_in_virtual_time(main())
    assert shop.keys_with(b"Ada") == []
    shop.assert_same(task_ids)


def test_an_edit_deletes_only_the_snapshots_that_may_have_a_dropped_message(shop):
    with serving(SimpleNamespace(app=shop.program.app, agent=shop.program.agents["plain"])) as mount:
        page = mount(user=lambda request: "ann", may_approve=[], rewind=True)
        kept_ids = [page.say(text)["id"] for text in numbered(9)]
        kept_snapshots = shop.snapshots()
        regretted = question("Secret.")
        page.post(regretted).raise_for_status()
        for text in numbered(8, "Secret"):
            page.say(text)
        assert shop.keys_with(b"Secret", "memo:")
        page.post(question("Edited.") | {"id": regretted["id"]}).raise_for_status()
        later_ids = [page.say(text)["id"] for text in numbered(5, "Later")]

    assert shop.keys_with(b"Secret", "memo:") == []
    assert kept_snapshots
    assert {*kept_snapshots} < {*shop.snapshots()}
    shop.tasks.forget_work(kept_ids[:4])
    shop.assert_same([kept_ids[-1], *later_ids])


def test_a_snapshot_that_cannot_be_stored_fails_no_turn(shop, monkeypatch, caplog):
    put_many = type(shop.store).put_many

    def refuse_snapshots(store, values, **options):
        if any(key.endswith("+history") for key in values):
            raise ValueError("the value is too large")
        return put_many(store, values, **options)

    monkeypatch.setattr(type(shop.store), "put_many", refuse_snapshots)
    with caplog.at_level(logging.WARNING):
        task_ids = run_in_virtual_time(shop.say("short", *numbered(10)))
    assert {shop.tasks.get_task(task_id).state.value for task_id in task_ids} == {"completed"}
    assert "has no snapshot of its history, so a backtest may skip turns: the value is too large" in caplog.text
