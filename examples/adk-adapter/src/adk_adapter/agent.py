"""The worker, which does each task with one run of an ADK agent."""

import json
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from typing import Any

from attrs import evolve, field, frozen
from google.adk.agents import BaseAgent, LlmAgent
from google.adk.agents.run_config import RunConfig, StreamingMode, ToolThreadPoolConfig
from google.adk.events import Event
from google.adk.runners import InMemoryRunner
from google.genai import types

from adk_adapter import messages, tools
from adk_adapter.hook import install_hook
from adk_adapter.run import Run, using_run
from converge.adapters import AgentTraits, ToolTraits
from converge.app import Worker, answer_validator
from converge.core.decisions import SubmitBid, Vote
from converge.core.identity import Identity
from converge.core.plain import Plain
from converge.core.task import Task
from converge.extensions.llm import Guard, MemoryWindow, result_validator
from converge.extensions.llm.adapters import Conversation


@frozen
class Options:
    """The keywords of `app.add`. Tools find the `hidden` inputs in `tool_context.state`."""

    agent: Any
    concurrency: int = 1
    hidden: list[str] = field(factory=list)


class ADKAgent(Worker):
    """Runs an ADK agent durably. Raises `ValueError` for an agent with a code executor."""

    converge_wraps = "google.adk.agents.BaseAgent"
    converge_options = Options
    converge_traits = AgentTraits(
        backtests=True,
        replaces_history=True,
        hidden_advice="remove that parameter, and let the tool read the input from `tool_context.state`",
    )
    durable = True
    journal_kind = "adk"
    answers_by_task = (Vote, SubmitBid)
    addressed_only = True

    def __init__(
        self, identity: Identity, agent: BaseAgent, *, concurrency: int = 1, hidden: Sequence[str] = ()
    ) -> None:
        super().__init__(identity)
        self.agent = agent
        self.concurrency = concurrency
        self.checks_output = _checks_output(agent)

        known_tools: list[ToolTraits] = []
        for member in _agents_with_models(agent):
            if member.code_executor is not None:
                raise ValueError(
                    f"{member.name} has a code_executor, which no grant would check; run the code in a tool"
                )
            known_tools += tools.list_tools(member)
        self.foreign_tools = [tool.name for tool in known_tools]
        self.converge_traits = evolve(self.converge_traits, hidden=hidden, list_tools=known_tools.copy)
        install_hook()

    async def work(self, task: Task) -> Plain:
        """Run the agent from the start. After a crash or an approval, its finished calls return stored results."""
        conversation = await Conversation.load(task, MemoryWindow(), hidden=self.converge_traits.hidden)
        history: list[types.Content] = []
        for turn in await conversation.begin(keeps_text=not self.checks_output):
            history += messages.load_turn(turn)
        request = conversation.request
        if task.outputs:
            demand = f"Answer with JSON of this schema: {json.dumps(task.outputs)}"
            request = evolve(request, content=f"{request.content}\n\n{demand}")
        question = messages.to_content(request)

        with Guard(emits=True, holds_text=self.checks_output) as guard, using_run(Run(guard, conversation)):
            try:
                replies = await self._run_agent(task, history, question)
            finally:
                if guard.is_refused:
                    conversation.withhold("refused")

        answer = messages.text_of(replies[-1]) if replies else ""
        result = _validate_answer(task, answer)
        guard.emit_answer(result)
        await conversation.save(answer, messages.dump_turn([question, *replies]))
        return result

    async def _run_agent(
        self, task: Task, history: list[types.Content], question: types.Content
    ) -> list[types.Content]:
        """Return all that the agent and its tools say in a new ADK session that starts with `history`."""
        runner = InMemoryRunner(self.agent)
        sessions = runner.session_service
        hidden = self.converge_traits.hidden
        state = {name: value for name, value in task.inputs.items() if name in hidden}
        session = await sessions.create_session(app_name=runner.app_name, user_id="user", state=state)
        for content in history:
            author = "user" if messages.is_question(content) else self.agent.name
            await sessions.append_event(session, Event(author=author, content=content))

        # Without a thread pool, a tool that is a plain function would block the worker's event loop.
        threads = ToolThreadPoolConfig(max_workers=4 * self.concurrency)
        config = RunConfig(streaming_mode=StreamingMode.SSE, tool_thread_pool_config=threads)
        events = runner.run_async(
            user_id=session.user_id, session_id=session.id, new_message=question, run_config=config
        )
        async with aclosing(events):
            return [event.content async for event in events if event.content]


def _agents_with_models(agent: BaseAgent) -> Iterator[LlmAgent]:
    if isinstance(agent, LlmAgent):
        yield agent
    for sub_agent in agent.sub_agents:
        yield from _agents_with_models(sub_agent)


def _checks_output(agent: BaseAgent) -> bool:
    """Return whether a callback may block or replace what a model has written."""
    checks_replies = isinstance(agent, LlmAgent) and bool(agent.after_model_callback)
    return checks_replies or bool(agent.after_agent_callback) or any(map(_checks_output, agent.sub_agents))


def _validate_answer(task: Task, answer: str) -> Plain:
    """Return `answer` in the form that the task asks for, as a vote or `returning` does."""
    if not task.outputs:
        return answer
    validate = answer_validator(task) or result_validator(task.outputs)
    try:
        value = json.loads(answer)
    except ValueError:
        value = answer  # a model often votes with a bare word
    return validate(value)
