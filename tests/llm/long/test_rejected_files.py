"""A file that a tool has returned fails no task, also if the vendor rejects it."""

import base64
import json
from contextlib import aclosing

import pytest

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import AnthropicProvider, LLMAgent
from converge.extensions.llm.errors import Rejected
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, PNG, Deployment, Model, ask, call, calls, results_in

BROKEN = PNG + b"broken"


@tool(read_only=True)
async def photo(number: int, size: int = 10) -> list[str | bytes]:
    return [f"caption {number} ".ljust(size, "x"), BROKEN if number < 0 else PNG + bytes([number])]


class Picky(Model):
    reason = "the image cannot be decoded"

    async def complete(self, messages, **options):
        if any(file.data == BROKEN for message in messages for file in message.attachments):
            self.rejected += 1
            raise Rejected(self.reason, status=400)
        return await super().complete(messages, **options)

    @property
    def files(self):
        return [file.data for message in self.prompts[-1] for file in message.attachments]


class WithoutJobs(LLMAgent):
    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


@pytest.mark.soak_except("10-True", "50000-False")
@pytest.mark.parametrize("long_tasks", [True, False])
@pytest.mark.parametrize("size", [10, 50_000])  # the second text is cut too
def test_the_model_gets_the_text_and_the_reason_and_a_restart_gives_the_same_prompt(long_tasks, size, caplog):
    async def main():
        options = {"long_tasks": long_tasks, "max_prompt_bytes": 40_000}
        before = Picky(call("photo", number=1), call("photo", number=-1, size=size), call("photo", number=2), HANG)
        deployment = Deployment().add(before, [photo], **options)
        await deployment.ask()
        told = [result for prompt in before.prompts for result in results_in(prompt) if "caption -1" in result]
        assert told
        assert all(Picky.reason in result for result in told)
        # A cut text fills the prompt, unless the task is long. So the next round begins with a summary.
        is_summarized = size > 10 and not long_tasks
        assert before.files == [PNG + b"\1", PNG + b"\2"][is_summarized:]

        after = Picky()
        assert await deployment.deploy(after, [photo], **options).resume() == "Done."
        assert after.prompts == before.prompts[-1:]
        assert (before.rejected, after.rejected) == (1, 0)

    run_in_virtual_time(main())
    assert caplog.text.count("rejected a request with files from photo") == 1


def test_the_reason_is_bounded_data_without_secrets():
    model = Picky(call("photo", number=-1))
    model.reason = "hunter2-secret at https://files.test/a?token=abc123def is\nbad " + "z" * 5_000
    assert ask(model, [photo], hidden=["token"], inputs={"token": "hunter2-secret"}) == "Done."
    reason = json.loads(model.results[0].partition("as data: ")[2])
    assert "<hidden> at https://files.test/a" in reason
    assert "abc123def" not in reason
    assert len(reason) <= 600


def test_a_request_that_is_rejected_without_the_files_too_fails_the_task():
    def reject(_):
        raise Rejected("the prompt is not allowed", status=400)

    failed = ask(Model(call("photo", number=1), reject, reject), [photo])
    assert isinstance(failed, TaskFailed)
    assert "the prompt is not allowed" in failed.reason


@pytest.mark.parametrize(("numbers", "reason"), [([-1], Picky.reason), (range(9), "too large")])
def test_an_agent_without_jobs_goes_on_too(numbers, reason):
    model = Picky(calls(*(("photo", {"number": number}) for number in numbers)), limit=8_000)
    deployment = Deployment()
    deployment.model = model
    deployment.desk = deployment.app.add("desk", WithoutJobs, model, tools=[photo])
    assert run_in_virtual_time(deployment.ask()) == "Done."
    assert reason in model.results[-1]
    assert model.results[-1].count("caption") == 1
    assert model.functions[-1] == ["photo"]


class Claude(LoopbackServer):
    """Asks for six photos, and takes three in a request."""

    def __init__(self):
        super().__init__()
        self.latest_images = []

    def respond(self, seen):
        turns = seen.body["messages"]
        results = [block for turn in turns for block in turn["content"] if block["type"] == "tool_result"]
        parts = [part for result in results if isinstance(result["content"], list) for part in result["content"]]
        images = [base64.b64decode(part["source"]["data"]) for part in parts if part["type"] == "image"]
        if len(images) > 3:
            text = "image dimensions exceed max allowed size for many-image requests: 2000 pixels"
            error = {"type": "error", "error": {"type": "invalid_request_error", "message": text}}
            return Raw(json.dumps(error).encode(), status=400)
        self.latest_images += images[-1:]
        number = len(results)
        use = {"type": "tool_use", "id": f"toolu_{number}", "name": "photo", "input": {"number": number}}
        block = use if number < 6 else {"type": "text", "text": "Done."}
        reply = {"id": "m", "type": "message", "role": "assistant", "model": "claude", "stop_reason": "end_turn"}
        return Raw(json.dumps(reply | {"content": [block], "usage": {"input_tokens": 9, "output_tokens": 9}}).encode())


async def test_a_complaint_about_many_images_drops_the_oldest_and_the_model_sees_each():
    with Claude() as claude:
        async with aclosing(AnthropicProvider("key", "claude-sonnet-4-5", base_url=claude.root)) as model:
            app = App("memory")
            desk = app.add("desk", LLMAgent, model, tools=[photo])
            async with app.workers():
                assert await desk.ask("Look.") == "Done."
    assert claude.latest_images == [PNG + bytes([number]) for number in range(6)]
