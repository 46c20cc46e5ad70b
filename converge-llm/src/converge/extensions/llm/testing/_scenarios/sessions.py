"""What the model is told of earlier turns, and of a task's inputs."""

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    LOOK_UPS,
    PAY,
    WHOLE,
)
from converge.extensions.llm.testing._scene import INSTRUCTIONS, Scene
lazy from converge.extensions.llm.testing._model import Model


class SessionScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_a_session_remembers_its_tool_calls(self, scene: Scene, model: Model) -> None:
        agent = scene.add().options(session="ann")
        first = model.script("find", LOOK_UP)
        second = model.script("book")
        async with scene.app:
            assert [await agent.ask(script.prompt) for script in (first, second)] == [first.answer, second.answer]
        [request] = second.requests
        for text in (INSTRUCTIONS, first.prompt, "offer-for-tea", first.answer):
            assert request.text.count(text) == 1, text
        assert scene.effects == [LOOK_UP]

    @scenario
    async def test_a_long_session_goes_on_when_the_context_is_full(self, scene: Scene, model: Model) -> None:
        model.context_tokens = 16_000  # room for four of the questions
        agent = scene.add().options(session="ann")
        scripts = [model.script(f"long-{number}", call) for number, call in enumerate(LOOK_UPS[:6])]
        async with scene.app:
            for script in scripts:
                assert await agent.ask(script.prompt + " word" * 2800) == script.answer
        assert scene.effects == LOOK_UPS[:6]
        for script in scripts:
            assert [each for each in script.log if each[1] != "full"] == WHOLE[:2]
            assert len(script.log) <= 6
            assert INSTRUCTIONS in script.requests[-1].text
        assert scripts[-2].answer in scripts[-1].requests[-1].text, "drop the oldest exchanges, not all of them"

    @scenario
    async def test_the_sessions_and_inputs_of_two_users_never_mix(self, scene: Scene, model: Model) -> None:
        agent = scene.add(concurrency=2)
        users = {"annika": "bertil", "bertil": "annika"}
        async with scene.app:
            for visit in range(2):
                scripts = {}
                handles = {}
                for user in users:
                    scripts[user] = script = model.script(f"{user}-{visit}", ("look_up", user), faults={0: ["hold"]})
                    handles[user] = agent.options(session=user).submit(script.prompt, note=f"note-{visit}-of-{user}")
                for user in users:
                    await scene.until(scripts[user].is_held, handles[user].id)
                model.release()
                for user, other in users.items():
                    assert await handles[user] == scripts[user].answer
                    assert scripts[user].log == [(0, "hold"), (1, "whole")]
                    assert other not in repr([item async for _, item in handles[user].stream()])
                    for request in scripts[user].requests:
                        assert other not in request.text
                        assert all(f"note-{each}-of-{user}" in request.text for each in range(visit + 1))
        assert sorted(scene.effects) == [("look_up", user) for user in users for _ in range(2)]

    @scenario
    async def test_a_hidden_input_never_reaches_the_model(self, scene: Scene, model: Model) -> None:
        agent = scene.add(hidden=["token"]).options(session="ann")
        scripts = [model.script("first", LOOK_UP), model.script("second")]
        async with scene.app:
            for script in scripts:
                assert await agent.ask(script.prompt, token="top-secret", city="Uppsala") == script.answer  # noqa: S106  # made up
        texts = [request.text for script in scripts for request in script.requests]
        assert [("Uppsala" in text, "top-secret" in text) for text in texts] == [(True, False)] * 3

    @scenario
    async def test_the_next_turn_knows_the_calls_of_a_stopped_turn(self, scene: Scene, model: Model) -> None:
        agent = scene.add().options(session="ann")
        stopped = model.script("stopped", PAY, faults={1: ["hold"]})
        following = model.script("following")
        async with scene.app:
            try:
                handle = agent.submit(stopped.prompt)
                await scene.until(stopped.is_held, handle.id)
                handle.cancel()
                await scene.failure(handle)
                assert await agent.ask(following.prompt) == following.answer
            finally:
                model.release()
        sent = following.requests[0].text
        assert sent.count(stopped.prompt) == 1, (
            "call Conversation.admit before the first request, and give the model each turn from Conversation.begin"
        )
        assert "receipt-for-tea" in sent, "the model could pay again; show each call and its result with ToolUse.run"
        assert scene.effects == [PAY]
