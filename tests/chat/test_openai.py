"""Chat completions, with OpenAI's own SDK."""

import json
from contextlib import closing
from http.client import HTTPConnection

import openai
import pytest

from converge.core.task import TaskState
from tests.chat.pages import PDF, approve_as_staff, data_url, waiting_request
from tests.dashboard.browser import wait_until


@pytest.fixture
def sdk(page):
    options = {"default_headers": page.headers, "_strict_response_validation": True}
    with openai.OpenAI(base_url=f"{page.url}/v1", api_key="none", **options) as client:
        yield client


def request(content, *earlier, **options):
    return {"model": "desk", "messages": [*earlier, {"role": "user", "content": content}], **options}


def whole(sdk, content, **options):
    return sdk.chat.completions.create(**request(content, **options)).choices[0]


def streamed(sdk, content):
    with sdk.chat.completions.stream(**request(content)) as stream:
        return stream.get_final_completion().choices[0]


def open_tasks(shop):
    return [task for task in shop.app.tasks.list_tasks(limit=1000) if not task.state.is_final]


@pytest.mark.quick
@pytest.mark.parametrize("complete", [whole, streamed])
def test_the_agent_is_a_model_whose_tools_stay_on_the_server(sdk, complete):
    assert [model.id for model in sdk.models.list()] == ["desk"]
    choice = complete(sdk, "CALL track:A")
    assert choice.message.content == "Let me check.\n\nDone."
    assert choice.finish_reason == "stop"
    assert not choice.message.tool_calls


@pytest.mark.quick
def test_the_history_and_files_count_but_not_the_instructions_of_a_client(sdk, shop):
    earlier = [{"role": role, "content": f"by the {role}"} for role in ("system", "user", "assistant")]
    content = [{"type": "text", "text": "Read"}, {"type": "file", "file": {"file_data": data_url(PDF)}}]
    response = sdk.chat.completions.with_raw_response.create(**request(content, *earlier, temperature=0, n=1))
    assert response.parse().choices[0].message.content == "Reply 2."
    assert response.headers["converge-ignored"] == "system messages, temperature"
    prompt = shop.model.asked[-1].messages
    assert prompt[-1].attachments[0].data == PDF
    assert not [message for message in prompt if "by the system" in message.content]


@pytest.mark.parametrize(
    ("name", "value"),
    [("n", 2), ("tool_choice", "required"), ("response_format", {"type": "json_object"}), ("model", "gpt")],
)
def test_what_it_cannot_do_is_refused(sdk, name, value):
    with pytest.raises((openai.BadRequestError, openai.NotFoundError), match=rf"\$\.{name}: "):
        whole(sdk, "Hello", **{name: value})


def test_the_responses_api_names_the_route_that_works(sdk):
    with pytest.raises(openai.NotFoundError) as caught:
        sdk.responses.create(model="desk", input="Hello")
    assert f"use POST {sdk.base_url.path}chat/completions" in caught.value.body["message"]


def test_a_block_is_a_filtered_answer(sdk):
    choice = whole(sdk, "A POEM")
    assert (choice.message.content, choice.finish_reason) == ("I only help with orders.", "content_filter")


@pytest.mark.soak_except("GIVE UP-Sorry-streamed", "CALL cancel:A-cancel needs your approval-streamed")
@pytest.mark.parametrize("complete", [whole, streamed])
@pytest.mark.parametrize(("text", "error"), [("GIVE UP", "Sorry"), ("CALL cancel:A", "cancel needs your approval")])
def test_an_error_ends_the_task_and_is_not_retried(sdk, shop, complete, text, error):
    with pytest.raises(openai.APIError, match=error):
        complete(sdk, text)
    wait_until(lambda: not open_tasks(shop))
    assert len(shop.model.asked) == 1


@pytest.mark.parametrize("stream", [False, True])
def test_a_disconnect_cancels_the_task(sdk, page, shop, stream):
    url = sdk.base_url
    with closing(HTTPConnection(url.host, url.port)) as connection:
        body = json.dumps(request("CALL refund:A", stream=stream))
        connection.request(
            "POST", f"{url.path}chat/completions", body, page.headers | {"content-type": "application/json"}
        )
        wait_until(lambda: shop.model.asked)
        (task,) = open_tasks(shop)
    assert shop.app.tasks.wait(task.id, 60).state is TaskState.CANCELLED


def test_with_a_key_a_repeated_request_finds_its_task(sdk, shop):
    key = {"Idempotency-Key": "7"}
    with sdk.chat.completions.create(**request("CALL refund:A", stream=True, extra_headers=key)):
        waiting_request(shop.app, "refund")
    approve_as_staff(shop.app, "refund")
    assert whole(sdk, "CALL refund:A", extra_headers=key).message.content.endswith("Done.")
    assert shop.effects() == ["refund A"]
    assert whole(sdk, "Hello", extra_headers=key | {"x-user": "bob"}).message.content == "Reply 1."
