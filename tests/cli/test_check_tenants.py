"""`converge check` names the ids that several tenants have used, and says why it cannot judge an agent."""

import json
import subprocess
import sys

from tests.cli.test_check import Project, versions

DESK = """
import os
from converge.app import App, Worker
from converge.extensions.llm import LLMAgent, ScriptedProvider

app = App(global_user_ids=True)
desk = app.add("desk", LLMAgent, ScriptedProvider(lambda _: "Hello."))

class Reviewer(Worker):
    def __init__(self, identity):
        super().__init__(identity)
        self.capabilities = [os.environ["SKILL"]]

async def main():
    for user, tenant in [("admin", "acme"), ("admin", "bolt"), ("ann", "acme")]:
        await desk.options(user=user, tenant=tenant).ask("Hi.")
"""


def project_after(code, folder):
    project = Project(folder, f"sqlite:{folder}/jobs.db")
    (folder / "desk.py").write_text(DESK)
    subprocess.run([sys.executable, "-c", f"from desk import *; {code}"], cwd=folder, env=project.env, check=True)
    return project


def test_it_names_each_id_of_several_tenants_unless_ids_are_global(tmp_path):
    project = project_after("app.run(main())", tmp_path)
    (tmp_path / "strict.py").write_text(DESK.replace("global_user_ids=True", ""))
    before = versions(project)
    done = project("check", "strict.py")
    _, admin, advice = done.stdout.splitlines()
    assert (done.returncode, admin) == (1, "user admin: the ledger has this id under the tenants acme, bolt")
    assert advice.startswith("1 user id would be refused.")
    report = json.loads(project("check", "strict.py", "--json").stdout)
    assert (report["checked"], [misfit["tenants"] for misfit in report["misfits"]]) == (0, [["acme", "bolt"]])
    assert project("check", "desk.py").returncode == 0
    assert versions(project) == before
    project("forget", "--user", "admin", "--yes")
    assert project("check", "strict.py").returncode == 0


def test_it_says_why_an_agent_that_may_take_a_task_cannot_be_built(tmp_path):
    submit = "from converge.core.task import Task; app.tasks.submit(Task(required_capabilities=['review']))"
    project = project_after(submit, tmp_path)
    (tmp_path / "more.py").write_text(DESK + 'app.add("reviewer", Reviewer)\n')
    done = project("check", "more.py")
    assert (done.returncode, "reviewer cannot be built here: KeyError: 'SKILL'" in done.stdout) == (1, True)
