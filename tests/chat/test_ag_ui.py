"""Runs of AG-UI, whose events the protocol's own library validates."""

import base64

import pytest

from tests.chat.ag_ui_runs import body, post, resume, run, text_of
from tests.chat.pages import PDF, events_in, until_pause


@pytest.mark.quick
def test_a_run_streams_and_a_new_client_gets_the_thread(page):
    events = run(page, "CALL track:A")
    calls = [event.type for event in events if event.type.startswith("TOOL")]
    assert calls == ["TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_END", "TOOL_CALL_RESULT"]
    assert text_of(events) == "Let me check.Done."
    _, snapshot, _ = run(page)
    assert [message.content for message in snapshot.messages] == ["CALL track:A", "Let me check.", "done", "Done."]
    assert run(page, "CALL track:A")[1] == snapshot
    assert run(page.as_user("bob"))[1].messages == []


@pytest.mark.parametrize(
    ("answer", "effects"),
    [
        pytest.param({"approved": True}, ["cancel A"], marks=pytest.mark.quick),
        ({"approved": False}, []),
        ({"status": "cancelled"}, []),
    ],
)
def test_an_approval_is_an_interrupt_that_a_new_client_can_answer(page, shop, answer, effects):
    asking = run(page, "CALL cancel:A")
    assert run(page)[-1] == asking[-1]
    # Anybody may abandon an interrupt for their own client, which decides nothing for its owner.
    of_bob = post(page.as_user("bob"), resume=resume(asking, **answer))
    assert of_bob.status_code == (409 if "approved" in answer else 200)
    assert run(page)[-1] == asking[-1]
    assert text_of(run(page, resume=resume(asking, **answer))) == "Done."
    assert shop.effects() == effects


def test_a_client_that_lacks_earlier_messages_is_emptied_first(page):
    page.say("Hello")
    _, emptied, filled, *_ = run(page, "Again")
    assert emptied.messages == []
    assert [message.content for message in filled.messages] == ["Hello", "Reply 1.", "Again"]


def test_only_a_plain_yes_approves_and_a_new_message_can_follow_a_no(page, shop):
    asking = run(page, "CALL cancel:A")
    assert "$.resume[0].payload.approved" in post(page, resume=resume(asking, approved="false")).text
    assert "$.resume[0].payload.editedArgs" in post(page, resume=resume(asking, approved=True, editedArgs={})).text
    assert "use two runs" in post(page, "Thanks", resume=resume(asking, approved=True)).text
    assert text_of(run(page, "Keep it", resume=resume(asking, "cancelled"))) == "Reply 2."
    assert shop.effects() == []


def test_a_file_reaches_the_model_and_a_url_is_not_fetched(page, shop):
    source = {"type": "data", "mimeType": "application/pdf", "value": base64.b64encode(PDF).decode()}
    events = run(page, [{"type": "document", "source": source}])
    assert events[1].messages[0].content[-1].source.value == source["value"]
    assert shop.model.asked[-1].messages[-1].attachments[0].data == PDF
    assert "fetches no URLs" in post(page, [{"type": "image", "source": {"type": "url", "value": page.url}}]).text


@pytest.mark.quick
def test_a_failure_is_an_error_and_a_stop_cancels_the_run(page):
    assert run(page, "GIVE UP")[-1].message == "Sorry, something went wrong."
    with page.stream("POST", "/ag-ui", json=body(page, "PAUSE")) as response:
        events = events_in(response)
        until_pause(events)
        page.stop()
        assert [*events][-1]["outcome"] == {"type": "cancelled"}


def test_fields_without_an_effect_are_named_and_logged_once(page, caplog):
    assert "converge-ignored" not in post(page, tools=[], context=[], state={}, forwardedProps={}).headers
    for _ in range(2):
        response = post(page, state={"admin": True}, tools=[{"name": "paint", "description": "", "parameters": {}}])
        assert response.headers["converge-ignored"] == "state, tools"
    assert caplog.text.count("ignoring 'tools'") == 1
