"""Each kind of agent takes `recall` and `remember` as they are, and a refusal does not fail its turn."""

import json

import pytest

from converge.app import App, recall, remember
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.agent_contract.desk import FRAMEWORKS


class Model(LoopbackServer):
    """Makes the call that the last line of the request has as JSON, and answers with its result."""

    def respond(self, seen):
        last = seen.body["messages"][-1]
        text = last["content"] if isinstance(last["content"], str) else last["content"][0]["text"]
        if last["role"] == "tool":
            reply = Completion("gpt-4o-mini", f"got {text}", (), "stop", 10, 5)
        else:
            name, arguments = json.loads(text.splitlines()[-1])
            reply = Completion("gpt-4o-mini", "", (("call_1", name, arguments),), "tool_calls", 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})


@pytest.mark.soak_except("langgraph")
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_fact_reaches_the_next_chat_of_its_user_alone(framework):
    app = App("memory")
    kind = FRAMEWORKS[framework]
    with Model() as model:
        desk = kind.add(app, "desk", kind.build(f"{model.root}/v1", "Help.", [recall, remember], ()))

        def call(user, name, **arguments):
            return desk.options(user=user, retries=0).ask(json.dumps([name, arguments]))

        async with app:
            assert "stored" in await call("ann", "remember", about="diet", fact="no nuts")
            assert "not stored: a user has at most" in await call("ann", "remember", about="cv", fact="x" * 5_000)
            assert "no nuts" in await call("ann", "recall")
            assert "no nuts" not in await call("bob", "recall")
            assert "deleted" in await call("ann", "remember", about="diet", fact=None)
            assert "no nuts" not in await call("ann", "recall")


@pytest.mark.soak_except("pydantic-ai", "openai-agents")
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_model_sees_the_fact_that_it_replaces_if_it_may_recall(framework):
    app = App("memory")
    kind = FRAMEWORKS[framework]
    with Model() as model:
        desk = kind.add(app, "desk", kind.build(f"{model.root}/v1", "Help.", [remember], ()))

        def call(about, fact, **grant):
            question = json.dumps(["remember", {"about": about, "fact": fact}])
            return desk.options(user="ann", retries=0, **grant).ask(question)

        async with app:
            assert await call("diet", "no nuts") == "got stored"
            assert "no nuts" in await call("diet", "vegan")
            blind = await call("diet", "no milk", may=["remember"])
            assert blind == "got stored. It has replaced another fact with this label"
            assert "not deleted" in await call("allergy", None)
            assert "no milk" in await call("diet", None)
