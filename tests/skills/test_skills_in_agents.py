"""An agent gets skills by the plugin's name, and its model reads one only when it asks."""

import pytest

from converge.app import App
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.plugins import PluginOptionsError, default_manager
from converge.runtime.errors import ConfigError
from converge.runtime.executor import StandardExecutor

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("converge_sandbox")]
PNG = b"\x89PNG\r\n\x1a\n\0\0"


@pytest.fixture
def skills(tmp_path):
    """Return the plugin's table for a folder with two skills. A second folder, `more`, has a third."""
    for name in ("skills/refunds", "skills/staff", "more/tax"):
        folder = tmp_path / name
        folder.mkdir(parents=True)
        (folder / "SKILL.md").write_text(f"---\ndescription: About {folder.name}.\n---\nRules of {folder.name}.")
    (tmp_path / "skills/refunds/box.png").write_bytes(PNG)
    return {"use": "skills", "path": tmp_path / "skills"}


def model_that_calls(name, **arguments):
    def reply(messages):
        results = [message.content for message in messages if message.role == "tool"]
        return results[0] if results else Reply("", (ToolCall("1", name, arguments),))

    return ScriptedProvider(reply)


def offered(model):
    return [tool.name for tool in model.asked[0].tools]


def test_the_prompt_has_only_the_descriptions_until_the_model_asks(skills):
    app, model = App(), model_that_calls("skill_refunds")
    clerk = app.add("clerk", LLMAgent, model, tools=[skills])
    answer = app.run(clerk.ask("Hi"))
    assert "Rules of refunds." in answer
    assert "- box.png" in answer
    assert "About refunds." in repr(model.asked[0])
    assert "Rules of" not in repr(model.asked[0])


def test_the_model_sees_an_image_of_a_skill(skills):
    app, model = App(), model_that_calls("skill_refunds", path="box.png")
    app.run(app.add("clerk", LLMAgent, model, tools=[skills]).ask("Hi"))
    assert [file.data for message in model.asked[1].messages for file in message.attachments] == [PNG]


def test_a_grant_chooses_skills(skills):
    app, model = App(), model_that_calls("skill_staff")
    clerk = app.add("clerk", LLMAgent, model, tools=[skills])
    answer = app.run(clerk.options(user="ann", may={"skill_refunds": {}}).ask("Hi"))
    assert offered(model) == ["skill_refunds"]
    assert "Rules of" not in answer


def test_each_agent_has_its_own_choice_from_several_folders(skills, tmp_path):
    app, first, second = App(), ScriptedProvider(["Hello"]), ScriptedProvider(["Hello"])
    clerk = app.add("clerk", LLMAgent, first, tools=[skills | {"only": ["refunds"]}])
    boss = app.add("boss", "llm", provider=second, tools=[skills, {"use": "skills", "path": str(tmp_path / "more")}])

    async def main():
        await clerk.ask("Hi")
        await boss.ask("Hi")

    app.run(main())
    assert offered(first) == ["skill_refunds"]
    assert offered(second) == ["skill_refunds", "skill_staff", "skill_tax"]


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"only": ["refund"]}, ConfigError, "Did you mean 'refunds'"),
        ({"only": "refunds"}, PluginOptionsError, "only"),
        ({"folder": "policies"}, PluginOptionsError, "folder"),
    ],
)
def test_a_wrong_option_stops_the_start(skills, options, error, text):
    app = App()
    clerk = app.add("clerk", LLMAgent, ScriptedProvider(["Hello"]), tools=[skills | options])
    with pytest.raises(error, match=text):
        app.run(clerk.ask("Hi"))


class Nowhere(StandardExecutor):
    async def run_elsewhere(self, job, call):
        raise ConnectionError("there is no cluster")


@pytest.mark.parametrize("executor", ["process", {"use": "nowhere", "tool_isolation": "process"}])
def test_a_skill_stays_in_the_worker_under_any_executor(skills, executor):
    with default_manager().override("executor", "nowhere", Nowhere):
        app = App(executor=executor)
        clerk = app.add("clerk", LLMAgent, model_that_calls("skill_refunds"), tools=[skills])
        assert "Rules of refunds." in app.run(clerk.ask("Hi"))
