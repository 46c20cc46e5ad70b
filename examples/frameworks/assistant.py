"""A Pydantic AI agent that knows nothing of Converge. For a real model, pass its name to `Agent`."""

import asyncio
import json
from collections.abc import AsyncIterator

from orders import THINKING_SEC, order_number, order_status
from pydantic_ai import Agent, ModelMessage, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel


async def script(messages: list[ModelMessage], _info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    await asyncio.sleep(THINKING_SEC)
    last = messages[-1].parts[-1]
    if isinstance(last, ToolReturnPart):
        yield f"Your order is {last.content}."
    else:
        yield {0: DeltaToolCall("order_status", json.dumps({"number": order_number(last.content)}))}


agent = Agent(FunctionModel(stream_function=script), instructions="Answer in one sentence.", tools=[order_status])
