"""By default, a result that does not fit is cut, and a full context loses no effect."""

import json

import pytest

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import LLMAgent
from tests.llm.long.rig import HANG, PNG, Deployment, Model, ask, call, calls, results_in, virtual

LOG = "a line of noise\n" * 40_000 + "the code is 4711\n" + "more noise\n" * 40_000 + "the end"


@tool(read_only=True)
async def log() -> str:
    return LOG


@tool(read_only=True)
async def page(number: int, size: int = 6_000) -> str:
    return f"page {number} ".ljust(size, "x")


@tool
async def refund(order: int) -> str:
    return f"receipt {order}"


@tool
def plain_blob(size: int) -> str:
    return "x" * size


def read_latest(**arguments):
    return lambda messages: call("read_result", result_id=json.loads(results_in(messages)[0])["result_id"], **arguments)


def test_a_result_that_does_not_fit_is_cut_and_the_model_can_search_and_read_it(caplog):
    model = Model(call("log"), read_latest(search="THE CODE"), read_latest(start=len(LOG) - 7))
    assert ask(model, [log]) == "Done."
    cut, found, last_page = map(json.loads, model.results)
    assert LOG.startswith(cut["start"])
    assert LOG.endswith(cut["end"])
    assert cut["characters"] == len(LOG)
    assert [(hit["at"], "4711" in hit["text"]) for hit in found["found"]] == [(LOG.index("the code"), True)]
    assert last_page == {"text": "the end", "characters": len(LOG), "next_start": None}
    assert model.functions[:2] == [["log"], ["log", "read_result"]]
    assert caplog.text.count("the result of log is too long") == 1


def test_a_result_that_fits_stays_whole_and_no_reader_is_offered():
    model = Model(call("page", number=1, size=900_000))
    ask(model, [page])
    assert len(model.results[0]) == 900_002
    assert model.functions[-1] == ["page"]


@pytest.mark.soak_except("True-cjk", "False-escapes", "False-emoji")
@pytest.mark.parametrize(
    "text", ["語" * 50_000, '\x01"' * 50_000, "\U0001f600" * 50_000], ids=["cjk", "escapes", "emoji"]
)
@pytest.mark.parametrize("native_calls", [True, False])
def test_many_long_results_and_errors_fit_a_small_prompt_in_any_script(text, native_calls):
    @tool
    async def fetch(number: int) -> str:
        if number % 2:
            raise ValueError(text)
        return text

    wanted = [("fetch", {"number": number}) for number in range(12)]
    in_words = json.dumps([{"name": name, "arguments": arguments} for name, arguments in wanted])
    model = Model(calls(*wanted) if native_calls else in_words)
    assert ask(model, [fetch], max_prompt_bytes=12_000, native_calls=native_calls) == "Done."
    assert len(model.last_text.encode()) <= 12_000
    assert model.last_text.count("too long to be shown whole") == 12


def test_only_as_many_results_are_cut_as_it_takes():
    model = Model(calls(("page", {"number": 1, "size": 20_000}), ("log", {})))
    ask(model, [page, log])
    assert ["result_id" in result for result in model.results] == [False, True]


def test_a_request_that_is_itself_too_long_still_fails_the_task():
    failed = ask(Model(), [page], inputs={"text": "x" * 5_000}, max_prompt_bytes=4_000)
    assert "raise max_prompt_bytes (4000)" in failed.reason


def test_images_that_the_context_cannot_hold_are_left_out_and_the_model_is_told():
    @tool
    async def photos() -> list[bytes]:
        return [PNG + bytes(200_000)] * 9

    model = Model(call("photos"), limit=8_000)
    assert ask(model, [photos]) == "Done."
    assert "files are too large" in model.results[0]


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"result_id": "r9.9"}, "no result of this task has the result_id 'r9.9'"),
        ({"result_id": ["r1.0"]}, "no result of this task"),
        ({"result_id": "r1.0", "start": -1}, "start must be a whole number"),
        ({"result_id": "r1.0", "search": "code", "start": len(LOG)}, "start is beyond the end"),
        ({"result_id": "r1.0", "search": 5}, "search must be a text"),
        ({"result_id": "r1.0", "query": "code"}, "there is no parameter 'query'"),
    ],
)
def test_the_model_is_told_what_is_wrong_with_a_read(arguments, problem):
    model = Model(call("log"), call("read_result", **arguments))
    ask(model, [log])
    assert problem in model.results[1]


def test_a_tool_of_the_readers_name_keeps_that_name():
    model = Model(call("read_result"), call("read_result_2", result_id="r1.0", search="4711"))
    ask(model, [tool(name="read_result")(log)])
    assert "call read_result_2" in model.results[0]
    assert "the code is 4711" in model.results[1]


def test_a_hidden_input_changes_nothing_that_the_reader_shows():
    @tool
    async def orders(customer: int) -> str:
        return f"{LOG} a teapot for 42 euros {LOG}"

    model = Model(call("orders"), read_latest(search="teapot"))
    ask(model, [orders], hidden=["customer"], inputs={"customer": 42})
    assert "a teapot for 42 euros" in model.results[1]


@virtual
async def test_the_reader_needs_no_grant_and_is_not_streamed():
    deployment = Deployment().add(Model(call("log"), read_latest(search="4711")), [log, refund])
    assert await deployment.ask({"user": "ann", "may": ["log"]}) == "Done."
    assert "the code is 4711" in deployment.model.results[1]
    assert {item["name"] async for _, item in deployment.handle.stream() if "name" in item} == {"log"}


@virtual
async def test_a_restart_gives_the_same_prompt_and_keeps_the_reader():
    before = Model(call("log"), call("refund", order=1), HANG, limit=30_000)
    deployment = Deployment().add(before, [log, refund])
    await deployment.ask()
    after = Model(read_latest(search="4711"), limit=30_000)
    assert await deployment.deploy(after, [log, refund]).resume() == "Done."
    assert after.prompts[0] == before.prompts[-1]
    assert "the code is 4711" in after.results[-1]
    assert after.rejected == 0


# -- the size of a result


@pytest.mark.parametrize("tool_name", ["page", pytest.param("plain_blob", marks=pytest.mark.slow)])
def test_a_result_may_have_8_mib_and_the_model_is_told_of_a_larger_one(tool_name):
    more = {"number": 1} if tool_name == "page" else {}
    model = Model(*(call(tool_name, size=size, **more) for size in (8_000_000, 9_000_000)))
    app = App("memory")
    desk = app.add("desk", LLMAgent, model, tools=[page, plain_blob])

    async def main():
        return await desk.ask("Go ahead.")

    assert app.run(main()) == "Done."
    assert json.loads(model.results[0])["characters"] == 8_000_000
    assert "the tool has run, but its result has 9,000,005 bytes, and the limit is 8 MiB" in model.results[1]


@pytest.mark.parametrize("limit", [1_048_576, 5_000])
def test_a_limit_that_the_user_has_set_fails_the_task(limit):
    executor = {"use": "standard", "max_result_bytes": limit}
    failed = ask(Model(call("log")), [log], app_options={"executor": executor}, long_tasks=True)
    assert isinstance(failed, TaskFailed)
    assert f"raise the executor's max_result_bytes ({limit})" in failed.reason


def test_another_option_of_the_executor_leaves_the_default_limit():
    executor = {"use": "standard", "tool_timeout_sec": 5}
    assert ask(Model(call("log")), [log], app_options={"executor": executor}) == "Done."


# -- a full context


@pytest.mark.parametrize(("states_limit", "most_rejections"), [(True, 1), (False, 3)])
def test_what_the_vendor_says_of_its_context_is_remembered(states_limit, most_rejections):
    replies = [call("page", number=number, size=60_000 if number % 9 == 8 else 6_000) for number in range(40)]
    model = Model(*replies, limit=10_000, states_limit=states_limit)
    assert ask(model, [page]) == "Done."
    assert 1 <= model.rejected <= most_rejections


def test_dropped_rounds_leave_their_effects_and_no_lookups():
    model = Model(call("refund", order=7), *(call("page", number=number) for number in range(9)))
    ask(model, [refund, page], max_prompt_bytes=20_000)
    request = next(message.content for message in model.prompts[-1] if message.role == "user")
    assert request.endswith('\n["r1.0","refund",{"order":7},"receipt 7"]')
    assert "receipt" not in "".join(model.results)


class Auditor(Model):
    def summary(self):
        return "Found: FRAUD." if "FRAUD" in self.last_text else "Nothing so far."


class Mute(Model):
    def summary(self):
        return ""


@tool(read_only=True)
async def ledger(number: int) -> str:
    return ("fine " if number else "FRAUD ").ljust(4_000, ".")


@pytest.mark.parametrize(("limit", "options"), [(None, {"max_prompt_bytes": 20_000}), (5_000, {})])
def test_a_full_prompt_is_summarized_and_keeps_the_only_finding(limit, options):
    def verdict(messages):
        return "fraud" if "FRAUD" in str(messages) else "all right"

    model = Auditor(*(call("ledger", number=number) for number in range(12)), verdict, limit=limit)
    assert ask(model, [ledger], **options) == "fraud"
    assert "FRAUD" not in str(model.results)


def test_a_model_that_writes_no_summary_is_told_that_its_rounds_are_left_out():
    model = Mute(*(call("ledger", number=number) for number in range(9)))
    ask(model, [ledger], max_prompt_bytes=20_000)
    assert "Your earlier rounds are left out" in model.last_text


def test_a_rare_effect_keeps_its_line_while_a_busy_tool_keeps_a_count():
    @tool
    async def write(text: str) -> str:
        return f"The clerk has written {text}"

    writes = [call("write", text=f"{number} " * 300) for number in range(40)]
    model = Model(call("refund", order=7), *writes)
    ask(model, [refund, write], max_prompt_bytes=8_000)
    request = next(message.content for message in model.prompts[-1] if message.role == "user")
    counted = json.loads(request.rpartition("function: ")[2].partition(". Their")[0])
    assert '"refund",{"order":7}' in request
    assert counted["write"] + request.count(',"write",') + len(model.results) == 40
