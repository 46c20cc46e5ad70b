"""Which results of tools reach a client."""

import pytest

from converge.chat import chat_api, try_chat
from converge.coordination.task_io import TaskStream
from tests.chat import ag_ui_runs as ag_ui
from tests.chat.pages import approve_as_staff, assemble, events_in, question, waiting_request
from tests.chat.shop import SECRET, login

TRACKED = {"customer": "customer-ann", "user": "ann", "code": SECRET}


def outputs(message):
    return {part["type"].removeprefix("tool-"): part["output"] for part in message["parts"] if "output" in part}


@pytest.mark.parametrize(
    ("tool_results", "is_shown"),
    [
        *((value, True) for value in (True, 1, "track", ["track"], ("track", "cancel"), {"track"})),
        *((value, False) for value in (False, 0, None, "", [], ["cancel"], "false", "tracking")),
    ],
    ids=repr,
)
def test_a_result_is_sent_only_for_true_or_the_name_of_its_tool(mount, tool_results, is_shown):
    answer = mount(tool_results=tool_results).say("CALL track:A")
    assert outputs(answer) == {"track": TRACKED if is_shown else "done"}


@pytest.mark.guarantee("A chat's clients see a")
@pytest.mark.parametrize("start", ["", "BILLING "], ids=["first agent", "behind a handoff"])
def test_only_listed_results_are_in_a_stream_a_resume_and_the_history(mount, shop, start):
    page = mount(tool_results=["cancel"])
    asking = page.say(f"{start}CALL track:A CALL cancel:A")
    resumed = assemble(events_in(page.resume()))
    assert outputs(asking)["track"] == outputs(resumed)["track"] == "done"
    answer = page.decide(asking)
    assert outputs(answer)["cancel"] == outputs(page.history()[1])["cancel"] == "ok"
    assert SECRET not in str([asking, resumed, answer, page.history()])


def test_an_answer_that_ended_unseen_has_only_listed_results(mount, shop):
    page = mount(tool_results=["refund"])
    with page.posting(question("CALL track:A CALL refund:A")) as response:
        task_id = next(events_in(response))["messageId"]
        waiting_request(shop.app, "refund")
    approve_as_staff(shop.app, "refund")
    shop.agent.handle(task_id).result()
    assert outputs(assemble(events_in(page.resume()))) == {"track": "done", "refund": "ok"}


def test_ag_ui_gets_only_listed_results(mount):
    page = mount(tool_results=["cancel"])
    asking = ag_ui.run(page, "CALL track:A CALL cancel:A")
    answered = ag_ui.run(page, resume=ag_ui.resume(asking, approved=True))
    _, snapshot, _ = ag_ui.run(page)
    assert [message.content for message in snapshot.messages if message.role == "tool"] == ["done", "ok"]
    assert SECRET not in str([asking, answered])


@pytest.mark.parametrize("stream", [False, True])
def test_a_chat_completion_has_no_results(mount, stream):
    body = {"model": "desk", "stream": stream, "messages": [{"role": "user", "content": "CALL track:A"}]}
    response = mount(tool_results=True).request("POST", "/v1/chat/completions", json=body)
    assert "Done." in response.text
    assert SECRET not in response.text


@pytest.mark.guarantee("A chat's clients see a")
def test_a_stored_thread_is_filtered_when_it_is_read(mount):
    page = mount(tool_results=True)
    asked = question("CALL track:A CALL cancel:A")
    answer = page.decide(assemble(events_in(page.post(asked))))
    assert outputs(answer) == {"track": TRACKED, "cancel": "ok"}
    page.url = mount(tool_results=["cancel"]).url
    repeated = assemble(events_in(page.post(asked)))
    assert outputs(page.history()[1]) == outputs(repeated) == {"track": "done", "cancel": "ok"}
    assert SECRET not in str(ag_ui.run(page))


@pytest.mark.parametrize("serve", [chat_api, try_chat])
@pytest.mark.parametrize(
    ("tool_results", "text"),
    [
        *((value, "must be True, False or a list of names") for value in ({"track": False}, b"track", 2, print)),
        ([print], "a name in tool_results must be a str"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_another_type_is_refused(shop, serve, tool_results, text):
    with pytest.raises(TypeError, match=text):
        serve(shop.app, shop.agent, user=login, tool_results=tool_results)


@pytest.mark.parametrize("results", [["track"], "false"])
def test_a_stream_refuses_a_value_that_would_show_every_result(shop, results):
    with pytest.raises(TypeError, match="results must be True or False"):
        TaskStream(shop.app.tasks, "a-task", results=results)
