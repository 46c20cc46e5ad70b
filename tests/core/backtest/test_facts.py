"""A backtest sees the facts about a user as they were, stores none, and skips what it cannot know."""

import json
import os
import subprocess
import sys

import pytest

PROGRAM = '''
import os, sys
from converge.app import App, recall, remember, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

NEW = os.environ.get("NEW", "")
app = App("sqlite:shop.db")


@tool(read_only=True)
async def weather(day: str) -> str:
    """Look up the weather."""
    return f"Rain in {(await recall()).get('city')}"


def reply(messages):
    question = [message.content for message in messages if message.role == "user"][-1].splitlines()[-1]
    if messages[-1].role == "tool":
        return "Done."
    if question.startswith("I live in"):
        city = question.split()[-1].upper() if NEW == "shouts" else question.split()[-1]
        return Reply("", (ToolCall("1", "remember", {"about": "city", "fact": city}),))
    if question == "Rain?":
        return Reply("", (ToolCall("1", "weather", {"day": NEW}),))
    return f"{NEW}: {messages[1].content.splitlines()[0]}"


tools = [remember, weather] if NEW == "forgetful" else [recall, remember, weather]
desk = app.add("desk", LLMAgent, ScriptedProvider(reply), "Help." + NEW, tools=tools)


@app.step
async def ship(city: str) -> None:
    pass


@app.workflow
async def order(number: int) -> None:
    if NEW != "forgetful":
        await recall()
    await ship("Oslo")


@app.task
async def facts() -> dict[str, str]:
    return await recall()


async def main():
    for each in sys.argv[1:]:
        session, _, text = each.partition(":")
        if session == "order":
            await order.options(user="ann").submit(int(text))
        elif session == "facts":
            print(await facts.options(user="ann").submit())
        else:
            await desk.options(user="ann", session=session).ask(text)


if __name__ == "__main__":
    app.run(main())
'''


def run(folder, *arguments, new=""):
    variables = os.environ | {"NEW": new}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)


def backtest(folder, *arguments, new=""):
    ended = run(folder, "-m", "converge.cli", "backtest", "shop.py", "--json", *arguments, new=new)
    return {verdict["title"]: verdict for verdict in map(json.loads, ended.stdout.splitlines())}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    (folder / "shop.py").write_text(PROGRAM)
    run(folder, "shop.py", "a:Before", "order:1", new="forgetful").check_returncode()
    turns = "a:I live in Lyon", "a:First", "b:I live in Oslo", "b:Second", "c:Rain?", "order:2"
    run(folder, "shop.py", *turns).check_returncode()
    return folder


def test_only_the_tasks_from_before_recall_are_skipped(shop):
    verdicts = backtest(shop)
    skipped = {title: verdict["notes"][0] for title, verdict in verdicts.items() if verdict["verdict"] != "same"}
    assert len(verdicts) == 8
    assert skipped.keys() == {"Before", "order(number=1)"}
    assert all("no recorded recall" in note for note in skipped.values())


def test_each_turn_sees_the_facts_of_its_time_and_stores_none(shop):
    verdicts = backtest(shop, new="shouts")
    assert "Lyon" in verdicts["First"]["after"]["result"]
    assert "Oslo" in verdicts["Second"]["after"]["result"]
    assert verdicts["I live in Oslo"]["verdict"] == "words"
    assert verdicts["Rain?"]["notes"][-1].startswith("code that really runs has called recall")
    assert run(shop, "shop.py", "facts:").stdout == "{'city': 'Oslo'}\n"


def test_a_dropped_recall_is_no_changed_effect(shop):
    verdicts = backtest(shop, new="forgetful")
    assert verdicts["order(number=2)"]["verdict"] == "same"
    assert verdicts["First"]["verdict"] == "words"


def test_facts_cannot_be_live(shop):
    refused = run(shop, "-m", "converge.cli", "backtest", "shop.py", "--live", "remember")
    assert refused.returncode == 2
    assert "remember cannot run" in refused.stderr
