"""`converge run` with a program that has logging of its own: the standard library's, structlog's or Django's."""

import json
import re
import subprocess
import sys
from textwrap import dedent

import pytest

from converge.extensions.storage.sqlite import SQLiteStore

CONVERGE = [sys.executable, "-m", "converge.cli"]
TOML = '[run]\napp = "jobs"\n'

HEAD = """
import contextvars, logging, logging.config, logging.handlers, sys, threading
from converge.app import App

app = App("sqlite:jobs.db")
request = contextvars.ContextVar("request", default=None)
"""

TASKS = """
log = logging.getLogger("shop")

def talk(who):
    log.info("info of %s", who)
    log.warning("warning of %s", who)

@app.task
async def coroutine():
    talk("coroutine")

@app.task
def plain():
    talk("plain")

@app.task
async def broken():
    raise KeyError("price")
"""
LINES = ["info of coroutine", "warning of coroutine", "info of plain", "warning of plain", "broken, failed"]

TO_FILE = {
    "version": 1,
    "formatters": {"own": {"format": "own %(message)s"}},
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "shop.log", "formatter": "own"}},
    "root": {"handlers": ["file"], "level": "INFO"},
}
INI = """
[loggers]
keys=root
[handlers]
keys=file
[formatters]
keys=own
[logger_root]
level=INFO
handlers=file
[handler_file]
class=FileHandler
args=("shop.log",)
formatter=own
[formatter_own]
format=own %(message)s
"""
SETUPS = {
    "basicConfig": 'logging.basicConfig(level="INFO", filename="shop.log", filemode="w", format="own %(message)s")',
    "dictConfig": f"logging.config.dictConfig({TO_FILE})",
    "fileConfig": f"import io; logging.config.fileConfig(io.StringIO({INI!r}))",
    "django": f"import django, django.conf; django.conf.settings.configure(LOGGING={TO_FILE}); django.setup()",
}


def in_start_hook(setup):
    # By then the logger of the tasks exists, and `dictConfig` would disable it, as in any program.
    setup += "; logging.getLogger('shop').disabled = False"
    return f"@app.on_process_start\ndef set_up():\n    {setup}\n"


@pytest.fixture
def run(converge, tmp_path):
    """Run the program until `tasks` have ended, one after the other, and return all that it has printed."""

    def run(setup, *options, tasks=("coroutine", "plain", "broken"), body=TASKS, toml=None):
        (tmp_path / "jobs.py").write_text("\n".join([HEAD, dedent(setup), dedent(body)]))
        if toml is not None:
            (tmp_path / "converge.toml").write_text(toml)
        SQLiteStore(tmp_path / "jobs.db").close()
        target = "jobs.py" if toml is None else "converge.toml"
        with (tmp_path / "output").open("w") as output:
            worker = subprocess.Popen([*CONVERGE, "run", target, *options], cwd=tmp_path, stdout=output, stderr=output)
        try:
            for name in tasks:
                converge("submit", name, "--wait", "--store", "sqlite:jobs.db")
        finally:
            worker.terminate()
            worker.wait(60)
        return (tmp_path / "output").read_text()

    return run


def counts(text):
    return [text.count(line) for line in LINES]


@pytest.mark.soak_cases("basicConfig, from a config file")
@pytest.mark.parametrize(
    ("setup", "toml"),
    [
        *(pytest.param(setup, None, id=name) for name, setup in SETUPS.items()),
        pytest.param(SETUPS["basicConfig"], TOML, id="basicConfig, from a config file"),
        pytest.param(in_start_hook(SETUPS["basicConfig"]), None, id="basicConfig in a hook"),
        pytest.param(in_start_hook(SETUPS["django"]), TOML, id="django in a hook"),
    ],
)
def test_each_line_goes_once_to_the_programs_file_and_nowhere_else(run, tmp_path, setup, toml):
    output = run(setup, toml=toml)
    text = (tmp_path / "shop.log").read_text()
    assert counts(text) == [1, 1, 1, 1, 1], text
    assert "own info of plain\n" in text
    assert counts(output) == [0, 0, 0, 0, 0], output


def test_a_hook_that_runs_first_in_the_process_of_a_task_sets_up_its_logging(run, tmp_path):
    output = run(in_start_hook(SETUPS["dictConfig"]), tasks=["plain", "coroutine", "plain"])
    assert counts((tmp_path / "shop.log").read_text()) == [1, 1, 2, 2, 0]
    assert counts(output) == [0, 0, 0, 0, 0]


def test_a_program_that_sets_up_nothing_gets_warnings_in_the_format_of_the_run(run):
    body = TASKS.replace("log.warning(", "logging.warning(")  # it calls `basicConfig` if the root has no handler
    output = run("", body=body)
    assert counts(output) == [0, 1, 0, 1, 1]
    assert re.search(r'Z WARNING  plain root: warning of plain task_id="[\w-]+"\n', output)
    failure = r"Z ERROR    converge.runtime.loop: broken: task \w+, broken, failed: KeyError: 'price' task_id=\S+\n"
    assert re.search(failure + r"    Traceback .*\n.*in broken\n.*\n    KeyError: 'price'\n", output)


def test_a_handler_of_one_logger_leaves_the_other_lines_to_the_run(run):
    output = run("""
        logging.getLogger("shop").addHandler(logging.StreamHandler())
        logging.getLogger("shop").setLevel("INFO")
    """)
    assert counts(output) == [1, 1, 1, 1, 1]
    assert "\ninfo of plain\n" in output


@pytest.mark.parametrize(
    "setup",
    [pytest.param(SETUPS["basicConfig"], marks=pytest.mark.soak), in_start_hook(SETUPS["dictConfig"])],
    ids=["import", "hook"],
)
def test_a_level_that_is_asked_for_holds_even_if_it_is_the_default(run, tmp_path, setup):
    run(setup, "--log-level", "warning")
    assert counts((tmp_path / "shop.log").read_text()) == [0, 1, 0, 1, 1]


def test_a_file_that_is_asked_for_outlasts_a_dict_config_and_keeps_the_programs_level(run, tmp_path):
    run(in_start_hook(SETUPS["dictConfig"]), toml=TOML + '[log]\nfile = "run.log"\n')
    assert counts((tmp_path / "run.log").read_text()) == [1, 1, 1, 1, 1]
    assert counts((tmp_path / "shop.log").read_text()) == [1, 1, 1, 1, 1]


@pytest.mark.parametrize(
    "silence",
    [
        f"logging.config.dictConfig({TO_FILE | {'loggers': {'converge': {'level': 'CRITICAL'}}}})",
        SETUPS["basicConfig"] + "; logging.getLogger('converge.runtime.loop').disabled = True",
    ],
    ids=["level", "disabled"],
)
def test_a_logger_that_the_program_has_silenced_stays_silent(run, tmp_path, silence):
    output = run(silence, tasks=["coroutine", "broken"])
    assert counts(output + (tmp_path / "shop.log").read_text()) == [1, 1, 0, 0, 0]


REQUESTS = """
class Request:
    def __init__(self, id):
        self.id, self.lock = id, threading.Lock()

def add_request(record):
    record.msg = f"[{request.get() and request.get().id}] {record.msg}"
    return "noise" not in record.msg

log = logging.getLogger("shop")
handler = logging.handlers.RotatingFileHandler("shop.log", maxBytes=30, backupCount=9)
logging.basicConfig(handlers=[handler], format="%(message)s")
FILTERED.addFilter(add_request)

@app.task
def first():
    request.set(Request("r1"))
    log.warning("noise")
    log.warning("the first line")

@app.task
def second():
    log.warning("the second line")

@app.task
async def third():
    request.set(Request("r3"))
    log.warning("the third line")
"""


@pytest.mark.parametrize("filtered", ["handler", "log"])
def test_a_filter_runs_once_with_the_variables_of_its_task_and_the_file_has_one_writer(run, tmp_path, filtered):
    run("", body=REQUESTS.replace("FILTERED", filtered), tasks=["first", "second", "third"])
    newest = [(tmp_path / name).read_text() for name in ("shop.log.2", "shop.log.1", "shop.log")]
    assert newest == ["[r1] the first line\n", "[None] the second line\n", "[r3] the third line\n"]


STRUCTLOG_TASKS = """
def work(who):
    structlog.contextvars.bind_contextvars(request=who)
    log = structlog.get_logger("shop")
    log.info("charged", lock=threading.Lock(), amounts=(1, 2))
    try:
        {}["price"]
    except KeyError:
        log.error("no price", exc_info=True)
    logging.getLogger("bank").warning("%d euros", 5, extra={"account": "a7"})

@app.task
async def coroutine():
    work("coroutine")

@app.task
def plain():
    work("plain")

@app.task
def later():
    structlog.get_logger("shop").info("later")
"""

STRUCTLOG = """
import structlog
from structlog.stdlib import ExtraAdder, ProcessorFormatter

shared = [structlog.contextvars.merge_contextvars, structlog.stdlib.add_logger_name]
structlog.configure(
    processors=[*shared, ProcessorFormatter.wrap_for_formatter], logger_factory=structlog.stdlib.LoggerFactory()
)
last = [
    ProcessorFormatter.remove_processors_meta,
    structlog.processors.format_exc_info,
    structlog.processors.JSONRenderer(),
]
handler = logging.FileHandler("shop.log")
handler.setFormatter(ProcessorFormatter(processors=last, foreign_pre_chain=[*shared, ExtraAdder(["account"])]))
"""


@pytest.mark.parametrize("has_twin", [True, False], ids=["in both processes", "only in the run"])
@pytest.mark.real_starts  # the program tells its processes apart by what they have loaded
def test_structlog_gets_the_same_from_a_plain_task_as_from_a_coroutine(run, tmp_path, has_twin):
    condition = "True" if has_twin else "'converge.runtime._processes.call_server' not in sys.modules"
    setup = f"{STRUCTLOG}\nif {condition}:\n    logging.basicConfig(handlers=[handler], level='INFO')"
    output = run(setup, body=STRUCTLOG_TASKS, tasks=["coroutine", "plain", "later"])
    text = re.sub(r"0x\w+", "", (tmp_path / "shop.log").read_text())
    lines = [line for line in map(json.loads, text.splitlines()) if not line["logger"].startswith("converge")]
    for line in lines[1], lines[4]:
        assert re.search(r"in work\n.*KeyError: 'price'$", line.pop("exception"), re.DOTALL)
    assert lines[2] == {"event": "5 euros", "request": "coroutine", "logger": "bank", "account": "a7"}
    assert lines[3:6] == [line | {"request": "plain"} for line in lines[:3]]
    assert lines[6:] == [{"event": "later", "logger": "shop"}]
    assert "Logging error" not in output


def test_structlog_without_any_setup_prints_each_line_of_a_plain_task_once(run):
    output = run("import structlog", body=STRUCTLOG_TASKS, tasks=["plain", "later"])
    (charged,) = re.findall(r".*\] charged.*", output)
    (later,) = re.findall(r".*\] later.*", output)
    assert "request=plain" in charged
    assert "request" not in later


def test_django_mails_a_failed_task_to_its_admins(run):
    output = run(
        """
        import django, django.conf
        handlers = {"mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"}}
        django.conf.settings.configure(
            LOGGING={"version": 1, "handlers": handlers, "root": {"handlers": ["mail"]}},
            ADMINS=[("Ann", "ann@example.com")],
            EMAIL_BACKEND="django.core.mail.backends.console.EmailBackend",
            SECRET_KEY="none",
        )
        django.setup()
        """,
        tasks=["broken"],
    )
    assert len(re.findall(r"Subject:\s+\[Django\] ERROR", output)) == 1
    assert "Exception Type: KeyError" in output


TOOL = """
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.core.tools import tool

class Formatter(logging.Formatter):
    def format(self, record):
        return f"{request.get()} {record.getMessage()}"

handler = logging.FileHandler("shop.log")
handler.setFormatter(Formatter())
logging.basicConfig(handlers=[handler])

@tool
def look_up() -> str:
    "Look it up."
    request.set(("tool", 1))
    logging.warning("looking")
    return "found"

@app.task
def plain():
    request.set(("task", 2))
    logging.warning("working")
    raise KeyError("price")

model = ScriptedProvider([Reply("", (ToolCall("1", "look_up", {}),)), "done"])
desk = app.add("desk", LLMAgent, model, tools=[look_up])

@app.task
async def ask():
    await desk.submit("Hi")
"""


def test_the_formatted_line_of_a_tool_or_a_task_is_written_and_kept_with_the_failure(run, tmp_path):
    run("", body=TOOL, tasks=["ask", "plain"])
    lines = (tmp_path / "shop.log").read_text().splitlines()
    assert [line for line in lines if line.startswith("(")] == ["('tool', 1) looking", "('task', 2) working"]

    def show(*words):
        return subprocess.check_output([*CONVERGE, *words, "--store", "sqlite:jobs.db"], cwd=tmp_path, text=True)

    (task_id,) = {*re.findall(r"task (\w+), plain", "".join(lines))}
    assert "('task', 2) working" in show("task", task_id)
