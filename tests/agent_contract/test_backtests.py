"""A backtest runs no tool of any kind of agent unasked, and sends only the requests that have changed."""

import json
import os
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from converge.app import App
from converge.core.task import Task
from converge.extensions.llm.testing._completions import error_body
from converge.extensions.llm.testing._model import Model
from converge.extensions.llm.testing._server import Raw

pytestmark = pytest.mark.fork_frameworks

PROGRAM = str(Path(__file__).with_name("backtest_program.py"))
FRAMEWORKS = ["pydantic", "openai"]
KINDS = ["llm", *FRAMEWORKS]
MCP_KINDS = KINDS if find_spec("fastmcp") else ["llm", "openai"]  # Pydantic AI's client is optional
STATUSES = [401, 500]
CONFIG = """
store = {{ use = "sqlite", path = "shop.db" }}

[[agents]]
use = "llm"
capabilities = ["guide"]
system_prompt = "{prompt}"
provider = {{ use = "groq", model = "llama" }}
"""
for_frameworks = pytest.mark.parametrize("kind", FRAMEWORKS)
for_mcp_kinds = pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.skipif(kind not in MCP_KINDS, reason="no fastmcp")) for kind in KINDS]
)


class Job(NamedTuple):
    """A task of `agent`. Its model makes the calls `before`, and under the changed prompt those `after`."""

    agent: str
    before: list
    after: list | None = None
    session: str | None = None


def jobs_of_framework(kind):
    desk = f"{kind}-desk"
    both = [("pay", "tea"), ("pay", "jam")]
    return {
        f"{kind}-chat-1": Job(desk, [("search", "tea"), ("pay", "tea")], session=kind),
        f"{kind}-chat-2": Job(desk, [both, ("refund", "tea")], session=kind),
        f"{kind}-chat-3": Job(desk, [("pay", "20")], [("pay", "30")], session=kind),
        f"{kind}-lookup": Job(desk, [("search", "old"), ("pay", "tea")], [("search", kind), ("pay", "tea")]),
        f"{kind}-approval": Job(desk, [("cancel", "tea")]),
        f"{kind}-spelled": Job(desk, [("tip", "20")], [("tip", "20.0")]),
        f"{kind}-flipped": Job(desk, [("notify", "20")]),
        f"{kind}-swapped": Job(desk, [both], [both[::-1]]),
        f"{kind}-parallel": Job(desk, [both], [[("pay", "tea"), ("pay", "yacht")]]),
    }


def jobs_of_kind(kind):
    return {
        f"{kind}-hosted": Job(f"{kind}-hosted", []),
        **{f"{kind}-{status}": Job(f"{kind}-desk", []) for status in STATUSES},
    }


def handoff_job(target):
    transfer = (f"transfer_to_{target}", "")
    return Job("openai-team", [transfer, ("pay", "20")], [transfer, ("pay", "30")])


JOBS = {
    **{name: job for kind in FRAMEWORKS for name, job in jobs_of_framework(kind).items()},
    **{name: job for kind in KINDS for name, job in jobs_of_kind(kind).items()},
    **{f"{kind}-mcp": Job(f"{kind}-bank", [("wire", "20")], [("wire", kind)]) for kind in MCP_KINDS},
    "handoff": handoff_job("billing"),
    "handoff-with-callback": handoff_job("boss"),
    "new-handoff": Job("openai-team", [], [("transfer_to_boss", "")]),
    "agent-as-tool": Job("openai-team", [("consult", "Do job inner.")]),
    "output": Job("pydantic-shipper", []),
    "not-durable": Job("pydantic-desk", [("ring", "twice")]),
    "workflow": Job("pydantic-workflow", [("pay", "20")], [("pay", "30")]),
    "careless": Job("pydantic-careless", []),
    "stored-prompt": Job("llm-stored", []),
    "lent-hosted": Job("lent-hosted", []),
    "lent-setting": Job("lent-desk", [("pay", "20")], [("pay", "30")]),
    "graph": Job("graph", []),
}
HOSTED = [*(f"{kind}-hosted" for kind in KINDS), "lent-hosted"]
SKIPPED = [*HOSTED, "stored-prompt", "not-durable", "careless", "graph"]


class Vendor(Model):
    """Also speaks the Responses API, and fails the jobs that are named after a status while it `is_failing`."""

    def __init__(self):
        super().__init__()
        self.is_failing = False
        self.bodies = []

    def respond(self, seen):
        text = json.dumps(seen.body)
        self.bodies.append(text)
        for status in STATUSES if self.is_failing else ():
            if f"-{status}." in text:
                return Raw(json.dumps(error_body(status, f"Trouble {status}.")).encode(), status=status)
        if seen.path != "/v1/responses":
            return super().respond(seen)
        content = [{"type": "output_text", "text": "Found.", "annotations": []}]
        message = {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed", "content": content}
        response = {"id": "resp_1", "object": "response", "created_at": 1, "model": "gpt-4o-mini"}
        return Raw(json.dumps(response | {"status": "completed", "output": [message]}).encode())


class Outcome(NamedTuple):
    """What a process has printed and done. `verdicts` are by job."""

    process: subprocess.CompletedProcess
    verdicts: dict
    effects: list
    requests: list

    def verdict(self, job):
        """Return the verdict on `job`, and its notes as one text."""
        assert job in self.verdicts, self.process.stderr
        return self.verdicts[job]["verdict"], "\n".join(self.verdicts[job]["notes"])

    def requests_of(self, job):
        return [body for body in self.requests if f"Do job {job}." in body]


class Shop:
    """Runs processes in `folder`, against `vendor`."""

    def __init__(self, folder, vendor):
        self.folder = folder
        self.vendor = vendor
        self.ids = {}

    def run(self, *arguments, **variables):
        (self.folder / "effects").write_text("")
        self.vendor.bodies.clear()
        inherited = {name: value for name, value in os.environ.items() if not name.endswith("_API_KEY")}
        urls = dict.fromkeys(("MODEL_URL", "GROQ_BASE_URL"), self.vendor.url)
        env = inherited | urls | {"KINDS": " ".join(KINDS)} | variables
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True, timeout=120)

    def backtest(self, *options, program=PROGRAM, **variables):
        self.write_scripts(is_changed="CHANGED" in variables)
        process = self.run("-m", "converge.cli", "backtest", program, "--json", *options, **variables)
        jobs = {task_id: job for job, task_id in self.ids.items()}
        verdicts = {jobs.get(line["id"]): line for line in map(json.loads, process.stdout.splitlines())}
        effects = sorted((self.folder / "effects").read_text().splitlines())
        return Outcome(process, verdicts, effects, [*self.vendor.bodies])

    def read_bill(self):
        return App(f"sqlite:{self.folder / 'shop.db'}").usage(by="agent")

    def write_scripts(self, *, is_changed):
        self.vendor.is_failing = is_changed
        for name, job in JOBS.items():
            self.vendor.script(name, *(job.after if is_changed and job.after else job.before))
        self.vendor.script("inner", ("pay", "30" if is_changed else "20"))
        self.vendor.script("output", answer="by air" if is_changed else "by sea")


@pytest.fixture(scope="module")
def vendor():
    with Vendor() as vendor:
        yield vendor
    assert not vendor.invalid


@pytest.fixture(scope="module")
def shop(vendor, tmp_path_factory):
    shop = Shop(tmp_path_factory.mktemp("shop"), vendor)
    shop.write_scripts(is_changed=False)
    (shop.folder / "jobs.json").write_text(json.dumps({name: [job.agent, job.session] for name, job in JOBS.items()}))
    process = shop.run(PROGRAM, KINDS=" ".join([*KINDS, "graph"]))
    assert process.returncode == 0, process.stderr
    shop.ids = json.loads(process.stdout)
    shop.first_bill = shop.read_bill()
    return shop


@pytest.fixture(scope="module")
def unchanged(shop):
    return shop.backtest("--limit", "100")


@pytest.fixture(scope="module")
def changed(shop):
    return shop.backtest("--limit", "100", CHANGED="1")


@pytest.fixture(scope="module")
def live(shop):
    jobs = [*HOSTED, *(f"{kind}-mcp" for kind in MCP_KINDS), "not-durable"]
    names = ["--live=web_search", "--live=wire", "--live=ring"]
    return shop.backtest(*(shop.ids[job] for job in jobs), *names, CHANGED="1")


# -- an unchanged program


@pytest.mark.parametrize("job", [job for job in JOBS if job not in SKIPPED])
def test_an_unchanged_task_is_the_same(unchanged, job):
    assert unchanged.verdict(job) == ("same", "")


def test_an_unchanged_program_sends_no_request_and_runs_no_tool(unchanged):
    assert unchanged.verdicts, unchanged.process.stderr
    assert (unchanged.requests, unchanged.effects) == ([], [])


# -- changed calls


def test_the_calls_of_a_backtest_are_on_no_bill(shop, changed):
    assert changed.requests
    assert shop.read_bill() == shop.first_bill != []


def test_a_changed_program_runs_only_its_new_lookups(changed):
    assert changed.effects == ["search openai", "search pydantic"]


@pytest.mark.parametrize(
    "job",
    [
        "pydantic-chat-3",
        "openai-chat-3",
        "handoff",
        "handoff-with-callback",
        "agent-as-tool",
        "workflow",
        "lent-setting",
    ],
)
def test_a_changed_argument_is_shown_beside_the_old_one(changed, job):
    assert changed.verdict(job) == ("calls", "would call pay(text='30') in place of pay(text='20')")


@for_frameworks
def test_a_later_turn_sees_its_real_history(changed, kind):
    [request] = changed.requests_of(f"{kind}-chat-3")
    for text in ("search has done tea", "pay has done jam", "refund has done tea", f"Job {kind}-chat-2 is done"):
        assert text in request


@for_frameworks
def test_the_same_calls_under_a_new_prompt_get_their_recorded_answers_and_approvals(changed, kind):
    assert changed.verdict(f"{kind}-chat-1") == ("same", "")
    assert changed.verdict(f"{kind}-chat-2") == ("same", "")


@for_frameworks
def test_another_call_of_a_read_only_tool_is_noted_and_fails_nothing(changed, kind):
    verdict, notes = changed.verdict(f"{kind}-lookup")
    assert verdict == "same"
    assert f"would also look up search(text='{kind}')" in notes


@for_frameworks
def test_a_changed_one_of_parallel_calls_is_found(changed, kind):
    verdict, notes = changed.verdict(f"{kind}-parallel")
    assert verdict == "calls"
    assert "pay(text='yacht') in place of pay(text='jam')" in notes


@for_frameworks
def test_calls_are_compared_by_their_validated_arguments_and_defaults(changed, kind):
    assert changed.verdict(f"{kind}-spelled") == ("same", "")
    flipped = "would call notify(text='20') with another default for by_mail"
    assert changed.verdict(f"{kind}-flipped") == ("calls", flipped)


@for_frameworks
def test_the_order_of_parallel_calls_does_not_count(changed, kind):
    assert changed.verdict(f"{kind}-swapped") == ("same", "")


@for_frameworks
def test_a_dropped_approval_is_a_changed_call(changed, kind):
    verdict, notes = changed.verdict(f"{kind}-approval")
    assert verdict == "calls"
    assert "no longer" in notes


@pytest.mark.soak_except("pydantic")
@for_frameworks
def test_a_tool_that_needs_approval_cannot_be_live(shop, kind):
    outcome = shop.backtest("--live", "refund", KINDS=kind)
    assert outcome.process.returncode == 2
    assert "refund needs approval" in outcome.process.stderr
    assert outcome.effects == []


def test_the_callback_of_a_new_handoff_is_a_new_call(changed):
    verdict, notes = changed.verdict("new-handoff")
    assert verdict == "calls"
    assert "would call transfer_to_boss" in notes


def test_an_output_function_with_other_arguments_is_a_changed_call(changed):
    verdict, notes = changed.verdict("output")
    assert verdict == "calls"
    assert "by air" in notes


# -- what no step records


def test_a_tool_that_is_not_durable_skips_its_task_unless_it_is_live(unchanged, live):
    verdict, notes = unchanged.verdict("not-durable")
    assert verdict == "skipped"
    assert "--live ring" in notes
    assert live.verdict("not-durable") == ("same", "")
    assert live.effects.count("ring twice") == 1


def test_an_agent_outside_of_any_step_is_stopped_before_its_model_can_call_a_tool(unchanged):
    verdict, notes = unchanged.verdict("careless")
    assert verdict == "skipped"
    assert "asks a model outside of any step" in notes


def test_a_graph_is_skipped(shop):
    outcome = shop.backtest("--name", "graph", KINDS="graph")
    verdict, notes = outcome.verdict("graph")
    assert (verdict, outcome.process.returncode, outcome.effects) == ("skipped", 2, [])
    assert "its effects are not known" in notes


# -- tools of vendors and of MCP servers


@pytest.mark.guarantee("A backtest runs a step")
@pytest.mark.parametrize(("job", "name"), [*((job, "web_search") for job in HOSTED), ("stored-prompt", "prompt")])
def test_a_tool_that_the_vendor_runs_skips_the_task_before_any_request(changed, job, name):
    verdict, notes = changed.verdict(job)
    assert (verdict, changed.requests_of(job)) == ("skipped", [])
    assert f"--live {name}" in notes


@pytest.mark.parametrize("job", HOSTED)
def test_a_live_tool_of_the_vendor_is_offered(live, job):
    assert live.verdict(job) == ("same", "")
    [request] = live.requests_of(job)
    assert "web_search" in request


@for_mcp_kinds
def test_an_mcp_tool_that_claims_to_be_read_only_does_not_run(changed, kind):
    assert changed.verdict(f"{kind}-mcp") == ("calls", f"would call wire(text='{kind}') in place of wire(text='20')")


@for_mcp_kinds
def test_a_live_mcp_tool_runs(live, kind):
    assert live.verdict(f"{kind}-mcp") == ("same", "")
    assert live.effects.count(f"wire {kind}") == 1


# -- vendors and keys


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("status", STATUSES)
def test_an_error_of_the_vendor_skips_the_task_after_few_requests(changed, kind, status):
    verdict, notes = changed.verdict(f"{kind}-{status}")
    assert verdict == "skipped"
    assert notes.startswith("no reply from its model")
    assert str(status) in notes
    assert 1 <= len(changed.requests_of(f"{kind}-{status}")) <= 2


@pytest.fixture(scope="module")
def configured(vendor, tmp_path_factory):
    """A shop whose agent comes from a config, and has done one task with a key."""
    shop = Shop(tmp_path_factory.mktemp("configured"), vendor)
    (shop.folder / "converge.toml").write_text(CONFIG.format(prompt="Be brief."))
    (shop.folder / "changed.toml").write_text(CONFIG.format(prompt="Be generous."))
    script = vendor.script("guide")
    tasks = App(f"sqlite:{shop.folder / 'shop.db'}").tasks
    task = Task(objective=script.prompt, required_capabilities=["guide"])
    tasks.submit(task)
    command = [sys.executable, "-m", "converge.cli", "run", "converge.toml"]
    groq = {"GROQ_API_KEY": "key", "GROQ_BASE_URL": vendor.url}
    with subprocess.Popen(command, cwd=shop.folder, env=os.environ | groq) as worker:
        try:
            while worker.poll() is None and not tasks.get_task(task.id).state.is_final:
                time.sleep(0.05)
        finally:
            worker.terminate()
    shop.ids = {"guide": task.id}
    return shop


def test_an_unchanged_agent_of_a_config_needs_no_key(configured):
    outcome = configured.backtest(program="converge.toml")
    assert (outcome.verdict("guide"), outcome.requests) == (("same", ""), [])


def test_a_changed_agent_without_a_key_is_skipped_with_the_name_of_the_variable(configured):
    outcome = configured.backtest(program="changed.toml")
    verdict, notes = outcome.verdict("guide")
    assert (verdict, outcome.requests) == ("skipped", [])
    assert "no API key; set the environment variable GROQ_API_KEY" in notes
