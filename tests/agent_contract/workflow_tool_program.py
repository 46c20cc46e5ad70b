"""A program that gives a workflow to a Pydantic AI agent, which answers with the results of its calls."""

from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import App, current_call, receive


def add_pay(app, payments):
    """Return a workflow of `app` that appends its euros and the id of its task to `payments`."""

    @app.step
    async def transfer(euros: int) -> None:
        payments.append((euros, current_call().task_id))

    @app.workflow
    async def pay(euros: int) -> str:
        """Pay."""
        await transfer(euros)
        if euros > 100:
            await receive("receipt", str)
        return f"paid-{euros}"

    return pay


def agent_with(pay):
    """Return an agent that calls `pay` for each number in its prompt. Its calls get random ids."""

    def reply(messages, _info):
        amounts = messages[0].parts[-1].content.split()
        told = [str(message.parts[0].content) for message in messages[2::2]]
        if len(told) == len(amounts):
            return ModelResponse([TextPart(" | ".join(told))])
        return ModelResponse([ToolCallPart("pay", {"euros": int(amounts[len(told)])})])

    return Agent(FunctionModel(reply), tools=[pay])


app = App()
pay = add_pay(app, [])
clerk = app.add("clerk", agent_with(pay))
