"""Old rounds leave the prompt of a long task only after a summary, and only a whole text without calls is one."""

import json

import pytest
from attrs import evolve

from converge.app import tool
from converge.extensions.llm import Reply, Usage
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, Auditor, Deployment, Model, ask, audited, call, faults_in, virtual

USED = Usage(10, 5)
NO_SUMMARIES = {
    "a call": evolve(call("audited", number=1), text="One more look."),
    "a call in words": json.dumps({"name": "audited", "arguments": {"number": 1}}),
    "cut off": Reply("Up to", usage=USED, finish="length"),
    "refused": Reply("I must not.", usage=USED, finish="refused"),
    "empty": " ",
}


def with_strays(model, strays):
    """Let `model` answer the requests for a summary that have these numbers, from 1, with other replies."""
    write_summary = model.summary

    def summary():
        written = write_summary()
        return strays.get(model.summaries, written)

    model.summary = summary
    return model


def summary_steps(deployment):
    return [step for step in deployment.model_steps if "summary" in step]


def test_an_audit_of_lookups_keeps_every_finding(caplog):
    model = Auditor(40, context_tokens=20_000)
    assert ask(model, [audited], long_tasks=True, options={"budget": {"requests": 99}}) == faults_in(40)
    assert model.summaries >= 3
    assert caplog.text == ""


def test_the_prompt_names_an_id_that_searches_all_results():
    @tool(read_only=True)
    async def account(token: str) -> str:
        return f"fault99 of {token}"

    search = call("read_result", result_id="all", search="FAULT")
    pages = [call("audited", number=number) for number in range(2, 16)]
    model = Model(call("account"), *pages, search, search, context_tokens=20_000)
    ask(model, [account, audited], long_tasks=True, hidden=["token"], inputs={"token": "hunter2-secret"})
    assert 'call read_result with result_id "all"' in model.last_text
    found = json.loads(model.results[-1])["found"]
    assert [hit["in"] for hit in found] == [
        "r1.0 account({})",
        *(f'r{number}.0 audited({{"number":{number}}})' for number in (5, 9, 13)),
    ]
    assert "fault99 of hunter2-secret" in found[0]["text"]


@pytest.mark.parametrize("stray", NO_SUMMARIES.values(), ids=NO_SUMMARIES)
def test_a_reply_that_is_no_summary_is_asked_for_again_and_both_are_charged(stray, caplog):
    async def main():
        model = with_strays(Auditor(30, context_tokens=20_000), {2: stray})
        prices = {"input_price": 1e6, "output_price": 2e6}
        deployment = Deployment().add(model, [audited], long_tasks=True, budget=prices, max_output_tokens=4_000)
        assert await deployment.ask({"budget": {"requests": 99}}) == faults_in(30)
        charged = [(step["usage"]["input_tokens"], step["cost"]) for step in summary_steps(deployment)]
        assert charged[:2] == [(10, 20), (20, 40)]
        spent = deployment.app.tasks.store.get(f"budget:{deployment.handle.id}")["spent"]
        assert spent["requests"] == len(model.prompts)

    run_in_virtual_time(main())
    assert "summary" not in caplog.text


@virtual
async def test_after_two_such_replies_the_step_has_the_earlier_summary_and_a_restart_has_it_too():
    pages = [call("audited", number=number) for number in range(25)]
    strays = {2: NO_SUMMARIES["a call"], 3: NO_SUMMARIES["refused"]}
    before = with_strays(Model(*pages, HANG, context_tokens=20_000), strays)
    deployment = Deployment().add(before, [audited], long_tasks=True)
    await deployment.ask()
    assert [step["text"] for step in summary_steps(deployment)] == ["Summary number 1."] * 2
    assert "Summary number 1." in before.last_text
    assert "page 15 " not in before.last_text

    after = Model(context_tokens=20_000)
    assert await deployment.deploy(after, [audited], long_tasks=True).resume() == "Done."
    assert after.prompts == before.prompts[-1:]


def test_a_summary_that_exceeds_its_share_is_cut_with_a_warning(caplog):
    model = with_strays(Auditor(15, context_tokens=20_000), {1: "Up to page 9 " + "and so on " * 999})
    ask(model, [audited], long_tasks=True)
    assert "too long a summary" in caplog.text
    assert 100 < model.last_text.count("and so on") < 999
