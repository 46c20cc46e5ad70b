"""Scripted models, so that the board needs no key. Each looks at one fact in its prompt."""

import json
from collections.abc import Sequence

from pydantic_ai import ModelMessage, ModelResponse, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from converge.extensions.llm import ChatMessage, ScriptedProvider


async def judge(prompt: str, fact: str) -> str:
    facts = json.loads(prompt.splitlines()[-1])["question"]
    return "no" if facts[fact] else "yes"


async def quality(messages: Sequence[ChatMessage]) -> str:
    return await judge(messages[-1].content, "failing_tests")


async def security(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    vote = await judge(messages[-1].parts[-1].content, "advisories")
    return ModelResponse([ToolCallPart(info.output_tools[0].name, {"result": vote})])


quality_model = ScriptedProvider(quality)
security_model = FunctionModel(security)
