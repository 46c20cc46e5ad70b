"""Seconds for concurrent chats with pydantic-ai, streamed. Arguments: the server's address, and their number."""

import asyncio
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # last, or our agents.py would hide an installed `agents`

from _llm_jobs import CHAT
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

agent = Agent(OpenAIChatModel("m", provider=OpenAIProvider(base_url=sys.argv[1], api_key="none")), tools=CHAT.tools)


async def chat() -> None:
    async with agent.run_stream(CHAT.objective) as run:
        assert "snow" in await run.get_output()


async def main() -> None:
    await chat()
    begin = time.perf_counter()
    await asyncio.gather(*(chat() for _ in range(int(sys.argv[2]))))
    print(time.perf_counter() - begin)


asyncio.run(main())
