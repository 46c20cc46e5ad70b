"""What plugins for other frameworks get from core: the user's object, and a refusal of rules that they cannot keep."""

import pytest

from converge.app import App, Worker
from converge.application import import_object
from converge.runtime.errors import ConfigError

pytestmark = pytest.mark.quick


class Foreign(Worker):
    runs_own_tools = True

    async def work(self, task):
        return "done"


def run_with(folder, settings):
    (folder / "converge.toml").write_text(settings)
    scope = {"App": App, "__file__": str(folder / "shop.py"), "__name__": "shop"}
    app = eval("App('memory')", scope)
    return app.run(app.add("foreign", Foreign).ask("Go."))


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ('[run]\nexecutor = { use = "standard", tool_allowlist = [] }', "tool_allowlist"),
        ('[run]\nexecutor = "process"', 'the executor "process"'),
        ('[approvals]\nneeded_for = ["InvokeTool:pay"]', "the approval rule 'InvokeTool:pay'"),
        ('[approvals]\nneeded_for = ["InvokeTool"]', "the approval rule 'InvokeTool'"),
        ("[limits]\ntool_calls = { total = 3 }", "a limit on tool calls"),
    ],
)
def test_a_rule_for_tools_that_the_executor_never_sees_is_refused(tmp_path, settings, named):
    with pytest.raises(ConfigError, match=f"foreign runs its own tools, so {named} cannot be enforced; to exempt it"):
        run_with(tmp_path, settings)


def test_other_rules_are_accepted(tmp_path):
    assert run_with(tmp_path, '[approvals]\nneeded_for = ["SendMessage"]\n[limits]\nclaims = { total = 3 }') == "done"


def test_an_object_is_imported_from_the_folder_of_the_config(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path / "restored afterwards")
    (tmp_path / "own_support.py").write_text("agent = 7")
    assert import_object("own_support:agent", tmp_path) == 7
    with pytest.raises(ConfigError, match="Did you mean 'agent'"):
        import_object("own_support:agnet", tmp_path)
    with pytest.raises(ConfigError, match="write module:name"):
        import_object("own_support.agent", tmp_path)
