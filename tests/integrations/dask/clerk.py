"""An agent whose model makes the calls that its request lists."""

import json

from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall


def request_for(*calls):
    """Return the request for these calls, each a name and arguments. The answer is a JSON list of their results."""
    return json.dumps(calls)


def obey(messages):
    request = next(message.content for message in messages if message.role == "user")
    calls = json.loads(request)
    results = [message.content for message in messages if message.role == "tool"]
    if len(results) == len(calls):
        return "Results: " + json.dumps(results)
    return Reply("", (ToolCall(str(len(results)), *calls[len(results)]),))


def results_in(answer):
    return json.loads(answer.removeprefix("Results: "))


def add_clerk(app, *given, name="clerk"):
    return app.add(name, LLMAgent, ScriptedProvider(obey), tools=[*given])
