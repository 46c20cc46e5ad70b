"""The project that `converge init` writes, and its `[run] app`."""

import json
import os
import re
import runpy
import shlex
import subprocess
import sys
from importlib import metadata, resources
from pathlib import Path
from types import SimpleNamespace

import pytest

from converge.application.application import Application
from converge.application.config import load_config
from converge.runtime.errors import ConfigError

ADDED = """

@app.task
async def Double(n: int) -> int:
    return 2 * n
"""
BOSS = """
from converge.core.agent import Agent


class Boss(Agent):
    def decide(self, messages, tasks):
        self.stop()
        return []
"""
LISTED = "".join(f'[[agents]]\nfunction = "jobs:{name}"\n' for name in ("add", "count", "watch"))


@pytest.fixture
def project(converge, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "jobs", raising=False)
    assert converge("init").code == 0
    yield tmp_path
    sys.modules.pop("jobs", None)


def append(file, text):
    file.write_text(file.read_text() + text)


def first_lines(folder, *arguments):
    """Return what `converge run` says until it runs."""
    command = [sys.executable, "-m", "converge.cli", "run", *arguments]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        said = ""
        while ": running" not in said and (line := process.stderr.readline()):
            said += line
        process.terminate()
    return said.partition(": running")[0]


def test_the_generated_tests_pass_and_leave_the_store_alone(project):
    environment = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"], cwd=project, env=environment, capture_output=True, text=True
    )
    assert done.stdout.splitlines()[-1].startswith("3 passed in"), done.stdout
    assert not [*project.glob("converge.db*"), *project.glob(".converge")]


def test_the_agent_and_its_test_that_the_comments_offer_pass_without_a_key(project, monkeypatch):
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    for file in (project / "jobs.py", project / "test_jobs.py"):
        file.write_text(re.sub(r"^# (desk =|def |    )", r"\1", file.read_text(), flags=re.MULTILINE))
    command = [sys.executable, "-m", "pytest", "-q", "-pconverge.testing._pytest_plugin", "--disable-plugin-autoload"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)
    assert done.stdout.splitlines()[-1].startswith("4 passed in"), done.stdout


@pytest.mark.parametrize("options", [[], ["--chat"]])
def test_init_says_how_to_run_the_tests(converge, options):
    assert converge("init", *options).out.endswith("pytest\n")


@pytest.mark.parametrize("options", [[], ["--chat"]])
def test_init_says_how_to_get_pytest_if_it_is_missing(converge, monkeypatch, options):
    monkeypatch.setitem(sys.modules, "pytest", None)
    assert converge("init", *options).out.endswith("  pip install pytest\n  python -m pytest\n")


@pytest.mark.parametrize("options", [[], ["--chat"]])
def test_init_says_how_to_activate_its_environment_unless_that_is_active(converge, monkeypatch, tmp_path, options):
    scripts = tmp_path / "my env" / "bin"
    scripts.mkdir(parents=True)
    (scripts / "activate").touch()
    (scripts / "python").touch(0o700)
    monkeypatch.setattr(sys, "executable", str(scripts / "python"))
    assert f"\n  . '{scripts}/activate'\n" in converge("init", "first", *options).out
    monkeypatch.setenv("PATH", str(scripts), prepend=os.pathsep)
    assert "activate" not in converge("init", "second", *options).out


def test_the_page_of_a_chat_is_the_built_in_one_with_messages_that_its_model_knows(converge):
    assert converge("init", "--chat").code == 0
    page = Path("page/index.html").read_text()
    built_in = resources.files("converge.chat").joinpath("_static/index.html").read_text()
    welcome = re.compile(r'<div id="welcome">.*?</div>', re.DOTALL)
    assert welcome.sub("", page) == welcome.sub("", built_in)

    reply = runpy.run_path("stand_in.py")["reply"]
    replies = [reply([SimpleNamespace(role="user", content=text)]) for text in re.findall("<q>(.*?)</q>", page)]
    assert [call.name for reply in replies for call in reply.tool_calls] == ["refund", "refund", "cancel_order"]


@pytest.mark.soak
def test_a_new_function_runs_without_a_change_to_the_config_also_from_a_folder_below(project):
    append(project / "jobs.py", ADDED)
    (project / "below").mkdir()
    (project / "below/jobs.py").write_text("raise SystemExit('another module')")
    assert first_lines(project / "below") == "add, count, watch, remind, Double"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("entries", "arguments", "said"),
    [
        ("", ["--set", "run.app=jobs.py"], "add, count, watch, remind"),
        ("", ["--set", "run.app=jobs:app"], "add, count, watch, remind"),
        ("", ["jobs.py"], "add, count, watch, remind"),
        ("", ["--only", "count"], "not started here, because of [run] only: add, watch, remind\ncount"),
        ("", ["jobs.py", "--set", "run.app=x"], "not applied: jobs.py runs in its place\nadd, count, watch, remind"),
        ('[[agents]]\nfunction = "jobs:watch"\nname = "guard"', [], "guard, add, count, remind"),
        ('[[agents]]\nfunction = "jobs:watch"\nname = "guard"', ["--only", "add"], "only: count, remind\nadd"),
        ('[[agents]]\nclass = "boss:Boss"', [], "boss, add, count, watch, remind"),
    ],
)
def test_the_app_runs_beside_entries_and_options(project, entries, arguments, said):
    append(project / "converge.toml", entries)
    (project / "boss.py").write_text(BOSS)
    lines = first_lines(project, *arguments)
    assert lines.endswith(said)
    assert lines.count("\n") == said.count("\n")


@pytest.mark.soak
def test_a_config_that_lists_functions_starts_only_these(project):
    (project / "converge.toml").write_text(f'[store]\nuse = "sqlite"\npath = "converge.db"\n{LISTED}')
    assert first_lines(project).endswith("has no [[agents]] entry for them: remind\nadd, count, watch")


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ('app = "job"', "converge.toml [run] app: there is no module 'job' in . or installed"),
        ('app = "job.py"', "converge.toml [run] app: there is no file"),
        ('app = ""', """converge.toml [run] app: write "module", "module:app" or "folder/module.py", not ''"""),
        ('app = "jobs:ap"', "converge.toml [run] app: it has no App named 'ap'. Did you mean 'app'?"),
        ('app = "json"', "converge.toml [run] app: it has no App with functions"),
        ('app = "jobs"\nonly = ["ad"]', "no agent is named 'ad'; the agents are add, count, watch, remind."),
        ('app = "jobs"\nuntil = "ad"', "no agent is named 'ad'; the agents are add, count, watch, remind"),
    ],
)
def test_the_doctor_imports_the_app_and_names_what_is_wrong(converge, project, setting, error):
    Path("converge.toml").write_text(f"[run]\n{setting}")
    (problem,) = [each for each in json.loads(converge("doctor", "--json").out) if each["status"] == "problem"]
    assert error in problem["text"]


@pytest.mark.parametrize("options", [[], pytest.param(["--chat"], marks=pytest.mark.soak)])
def test_agents_md_leads_to_the_skill(converge, options):
    assert converge("init", *options).code == 0
    (command,) = [line for line in Path("AGENTS.md").read_text().splitlines() if line.startswith("    python ")]
    path = subprocess.check_output([sys.executable, *shlex.split(command)[1:]], text=True)
    assert "name: converge" in Path(path.strip()).read_text()


@pytest.mark.parametrize("options", [[], ["--chat"]])
def test_an_existing_agents_md_stays_and_init_says_what_to_add(converge, options):
    Path("AGENTS.md").write_text("Ours.")
    done = converge("init", *options)
    assert done.code == 0
    assert Path("AGENTS.md").read_text() == "Ours."
    assert "Kept your AGENTS.md" in done.err
    assert ".agents/skills/converge/SKILL.md" in done.err


def test_a_chat_overwrites_no_file(converge):
    Path("web.py").touch()
    assert "web.py already exists" in converge("init", "--chat").err
    assert not Path("converge.toml").exists()


def test_a_chat_says_what_to_install(converge, monkeypatch):
    assert "pip install" not in converge("init", "--chat", "first").out
    find = metadata.distributions
    monkeypatch.setattr(metadata, "distributions", lambda **by: [] if by == {"name": "converge-chat"} else find(**by))
    said = converge("init", "--chat", "second").out
    assert "Not installed: converge-chat." in said
    assert "pip install ./converge-core ./converge-storage-sqlite ./converge-llm ./converge-chat" in said


@pytest.mark.quick
def test_the_doctor_accepts_a_new_project(converge, project):
    assert converge("doctor").code == 0


def test_an_application_does_not_leave_the_app_out_silently(project):
    with pytest.raises(ConfigError, match=r"\[run\] app: an Application runs only \[\[agents\]\] entries"):
        Application(load_config("converge.toml"))
