"""The README's chat, a long task, and the project of `converge init --chat`, in real processes."""

import re
import socket
import subprocess
from contextlib import contextmanager

import httpx
import pytest

from converge.chat import try_chat
from converge.testing.llm import Answer, FunctionCall
from tests.chat.pages import Page, http_client, question, shown
from tests.docs.reader import ROOT, blocks_of, environment
from tests.llm.providers.loopback import LoopbackVendor

README = ROOT / "README.md"
DEPLOYED = "uvicorn web:create_web --factory --port 0"
REAL_LOGIN = """
def login(request):
    name = {"secret": "bob"}.get(request.cookies.get("session"))
    return customer(name) if name else None
"""


@contextmanager
def started(folder, command, **variables):
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command.split(), cwd=folder, env=environment(folder) | variables, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def run(folder, command, **variables):
    with started(folder, command, **variables) as process:
        output, _ = process.communicate(timeout=90)
    return process.returncode, output


@contextmanager
def chatting(folder, command, **variables):
    """Start a server, yield a page of it, and end the server with kill -9."""
    with started(folder, command, **variables) as process, http_client() as client:
        output = ""
        while not (address := re.search(r"http://127\S+", output)):
            line = process.stdout.readline()
            assert line, output
            output += line
        yield Page(client, address[0], thread="first")


def create(folder):
    assert run(folder, "converge init --chat")[0] == 0
    return folder


@pytest.fixture
def project(tmp_path):
    return create(tmp_path)


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    with chatting(create(tmp_path_factory.mktemp("local")), "python web.py") as page:
        yield page


@pytest.fixture
def vendor():
    with LoopbackVendor("openai") as vendor:
        yield vendor


def settings_of(vendor):
    return {"OPENAI_BASE_URL": vendor.url, "OPENAI_API_KEY": "sk-0123456"}


def calling(name, **arguments):
    return Answer("", calls=(FunctionCall(name, arguments),), finish="tool_calls")


def test_the_chat_of_the_readme_keeps_its_approval_and_its_limit_through_a_crash(tmp_path, vendor):
    (example,) = [block.text for block in blocks_of(README) if block.text.startswith("# shop.py")]
    (tmp_path / "shop.py").write_text(example)
    (command,) = re.findall(r"Run `(python .*?)`", README.read_text())
    with chatting(tmp_path, command) as page:
        assert "<title>Chat</title>" in page.request("GET", "/").text
        asking = page.say("A refund, please.")
        assert shown(asking) == ["tool-refund approval-requested"]
    with chatting(tmp_path, command) as page:
        call, answer = shown(page.decide(asking))
        assert call == "tool-refund output-available"
        assert "paid 50 euros to ann" in answer
        call, answer = shown(page.say("Another one."))
        assert call == "tool-refund output-denied"
        assert "30 is left" in answer
        assert len(page.history()) == 4

    (real_model,) = re.findall(r"`(model=.*?)`", README.read_text())
    (tmp_path / "shop.py").write_text(example.replace("model=ScriptedProvider(stand_in)", real_model))
    vendor.will(calling("refund", euros=50), Answer("No."))
    with chatting(tmp_path, command, **settings_of(vendor)) as page:
        assert shown(page.say("And another.")) == ["tool-refund output-denied", "No."]


AUDIT = """
from converge.app import App, tool

@tool(read_only=True)
async def read_invoice(number: int) -> str:
    "Return an invoice."
    return f"Invoice {number}"

app = App("sqlite:audit.db", executor={"use": "standard", "tool_timeout_sec": 900})
audit = app.add("audit", "llm", model="openai:gpt-5.4", tools=[read_invoice], long_tasks=True)
job = audit.options(key="May", budget={"money": 20})

if __name__ == "__main__":
    print(app.run(job.ask("Check all 500 invoices.")))
"""


def test_a_long_task_makes_over_fifty_calls_and_a_second_start_repeats_none(tmp_path, vendor):
    (tmp_path / "audit.py").write_text(AUDIT)
    vendor.will(*(calling("read_invoice", number=number) for number in range(55)), Answer("All are right."))
    for _ in range(2):
        assert run(tmp_path, "python audit.py", **settings_of(vendor)) == (0, "All are right.\n")
    assert len(vendor.seen) == 56


def test_the_generated_tests_pass_and_use_neither_a_real_model_nor_the_store(project):
    _, output = run(project, "pytest -q", DESK_MODEL="ollama:")  # a name that would be refused
    assert output.splitlines()[-1].startswith("2 passed in"), output
    assert not list(project.glob("converge.db*"))


def test_the_stand_in_answers_whatever_is_typed(local):
    for text in ("Hello", "Hello", "refund", "refund -5", "refund 19.90", "你好 ²"):
        assert "I am a stand-in" in shown(local.say(text))[-1]
    assert "from 0 to 50" in shown(local.say("refund 900"))[-1]
    assert "paid 30 euros to ann" in shown(local.say("Refund 30, please."))[-1]
    assert "Not done" in shown(local.decide(local.say("cancel order 7"), approved=False))[-1]
    assert "cancelled order 7 for ann" in shown(local.decide(local.say("cancel order 7")))[-1]


def test_the_project_lets_a_customer_edit_a_message(local):
    page = Page(local.client, local.url)
    page.say("Hello")
    page.post(question("Good morning"), after=None).raise_for_status()
    asked, _ = page.history()
    assert shown(asked) == ["Good morning"]


def test_the_project_lets_a_customer_delete_a_chat(local):
    page = Page(local.client, local.url)
    page.say("Hello")
    assert page.request("DELETE", f"/chat/{page.thread}").status_code == 204
    assert page.history() == []


def test_one_setting_chooses_a_real_model(project, vendor):
    vendor.will(Answer("Good morning."))
    with chatting(project, "python web.py", DESK_MODEL="openai:m", **settings_of(vendor)) as page:
        assert shown(page.say("Hello")) == ["Good morning."]


def test_a_missing_key_is_named(project):
    code, output = run(project, "python web.py", DESK_MODEL="openai:m")
    assert code == 1
    assert output.startswith("Error: ")
    assert "OPENAI_API_KEY" in output


@pytest.mark.parametrize(
    ("headers", "source"),
    [
        ({"Host": "shop.example"}, "another host name"),
        ({"Host": "127.0.0.1.shop.example:8000"}, "another host name"),
        ({"Host": ""}, "another host name"),
        ({"X-Forwarded-For": "127.0.0.1"}, "a proxy"),
        ({"X-Forwarded-Proto": "https"}, "a proxy"),
        ({"X-Real-IP": "127.0.0.1"}, "a proxy"),
        ({"Forwarded": "for=x"}, "a proxy"),
        ({"Via": "1.1 front"}, "a proxy"),
        ({"Origin": "https://shop.example"}, "another site"),
        ({"Origin": "http://127.0.0.1:1"}, "another site"),
        ({"Origin": "null"}, "another site"),
        ({"Sec-Fetch-Site": "cross-site"}, "another site"),
        ({"Sec-Fetch-Site": "same-site"}, "another site"),
    ],
)
def test_the_sample_login_refuses_strangers(local, headers, source):
    for method, path in (("GET", "/chat/first"), ("POST", "/chat"), ("POST", "/ag-ui"), ("GET", "/v1/models")):
        response = local.request(method, path, headers)
        assert response.status_code == 401
        assert source in response.text


def test_the_sample_login_takes_http_1_0_for_a_proxy(local):
    with socket.create_connection(("127.0.0.1", httpx.URL(local.url).port)) as connection:
        connection.sendall(b"GET /chat/first HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
        assert b" 401 " in connection.recv(100)


def test_the_sample_login_accepts_its_own_page_which_no_other_site_can_frame(local):
    headers = {"Host": "localhost:8000", "Origin": "http://localhost:8000", "Sec-Fetch-Site": "same-origin"}
    assert local.request("GET", "/chat/first", headers).status_code == 200
    assert local.request("GET", "/").headers["content-security-policy"] == "frame-ancestors 'self'"


def test_a_deployment_starts_only_with_a_real_login_and_a_real_model(project, vendor):
    code, output = run(project, DEPLOYED)
    assert code != 0
    assert "is a sample login" in output
    assert "def login(request):" in output
    web = project / "web.py"
    web.write_text(web.read_text().replace('login = customer("ann")', REAL_LOGIN))
    code, output = run(project, DEPLOYED)
    assert code != 0
    assert "set DESK_MODEL" in output

    vendor.will(calling("refund", euros=30), Answer("Done."))
    workers = started(project, "converge run", DESK_MODEL="openai:m", **settings_of(vendor))
    with workers, chatting(project, DEPLOYED, DESK_MODEL="openai:m") as page:
        assert page.request("GET", "/").status_code == 200
        assert page.post(question("refund 30")).status_code == 401
        page.headers = {"Cookie": "session=secret"}
        assert shown(page.say("refund 30"))[-1] == "Done."
        assert "paid 30 euros to bob" in str(vendor.seen[-1])
        assert page.request("DELETE", f"/chat/{page.thread}").status_code == 204


def test_a_chosen_port_that_is_in_use_is_refused(shop):
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(SystemExit, match="choose another port"):
        try_chat(shop.app, shop.agent, user="ann", port=other.getsockname()[1])


def test_the_page_has_scripts_and_no_python(local):
    assert local.request("GET", "/page.js").status_code == 200
    assert local.request("GET", "/__init__.py").status_code == 404


def test_there_is_no_page_unless_it_is_asked_for(page):
    assert page.request("GET", "/").status_code == 404
