"""The ten jobs with openai-agents. Arguments: the server's address, and the model."""

import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # last, or our agents.py would hide an installed `agents`

from _llm_jobs import MAX_CALLS, MAX_OUTPUT_TOKENS, Job, score
from agents import Agent, ModelSettings, OpenAIChatCompletionsModel, Runner, function_tool, set_tracing_disabled
from openai import AsyncOpenAI
from pydantic import create_model

set_tracing_disabled(True)
model = OpenAIChatCompletionsModel(sys.argv[2], AsyncOpenAI(base_url=sys.argv[1], api_key="none"))


def do(job: Job) -> object:
    agent = Agent(
        name="worker",
        instructions=job.system,
        model=model,
        output_type=create_model("Result", **job.fields) if job.fields else None,  # a dataclass would cost more tokens
        tools=[function_tool(function) for function in job.tools],
        model_settings=ModelSettings(temperature=0.0, max_tokens=MAX_OUTPUT_TOKENS),
    )
    return Runner.run_sync(agent, job.prompt, max_turns=MAX_CALLS).final_output


print(json.dumps(score(do)))
