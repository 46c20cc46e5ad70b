"""The ten jobs with pydantic-ai. Arguments: the server's address, the model, and `native` for native output."""

import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # last, or our agents.py would hide an installed `agents`

from _llm_jobs import MAX_CALLS, MAX_OUTPUT_TOKENS, Job, score
from pydantic_ai import Agent, NativeOutput, UsageLimits
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

model = OpenAIChatModel(sys.argv[2], provider=OpenAIProvider(base_url=sys.argv[1], api_key="none"))


def do(job: Job) -> object:
    result = NativeOutput(job.result) if job.fields and "native" in sys.argv[3:] else job.result
    settings = {"temperature": 0.0, "max_tokens": MAX_OUTPUT_TOKENS}
    agent = Agent(model, instructions=job.system, output_type=result, tools=job.tools, model_settings=settings)
    return agent.run_sync(job.prompt, usage_limits=UsageLimits(request_limit=MAX_CALLS)).output


print(json.dumps(score(do)))
