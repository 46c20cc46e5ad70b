"""An app whose agents do what the label in a question stands for. A label is `#seed.turn`."""

import asyncio
import random
import re

from converge.app import App, tool
from converge.extensions.llm import Blocked, LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.core.backtest.generated_notes import amounts_to_pay, is_new_program, note

MOVES = [*["payments"] * 3, "look", "look", "both", "broken", "specialist", "handoff", "handoff", "hang", "approval"]
ENDS = [*["fine"] * 6, "secret", "rude", "garbled"]
LABEL = re.compile(r"#\d+\.\d+")
PROMPT = "Be kind." if is_new_program() else "Be brief."

app = App(globals().get("store"))


async def act(label):
    note("effects", label)
    await asyncio.sleep(random.uniform(0, 1))
    return f"receipt {random.randrange(1000)}"


@tool
async def pay(label: str, amount: int) -> str:
    """Pay."""
    return await act(label)


@tool
async def look(label: str) -> str:
    """Look something up."""
    return await act(label)


@tool
async def broken(label: str) -> str:
    """Fail."""
    raise ValueError(await act(label))


@tool
async def hang(label: str) -> str:
    """Take so long that the user stops the turn."""
    await act(label)
    await asyncio.sleep(10_000)
    return "late"


@tool(approval=True)
async def guarded(label: str, is_wanted: bool) -> str:
    """Do what a person has to allow."""
    return await act(label)


def check_question(text):
    note("effects", text)
    if "password" in text:
        raise Blocked("no passwords")
    return text.replace("card", "****")


def check_answer(text):
    note("effects", text)
    if "rude" in text:
        raise Blocked("too rude")
    if "garbled" in text:
        raise ValueError("cannot read it")
    return text.replace("secret", "******")


def summarize(text):
    note("effects", text)
    return f"Summary {random.randrange(1000)} of {len(text)} characters."


def script_of(agent, label):
    """Return the calls of each reply of an agent in a turn, and its answer."""
    chance = random.Random(f"{agent} {label}")
    is_specialist = agent == "clerk"
    moves = chance.sample(["payments", "look", "broken"] if is_specialist else MOVES, chance.randint(0, 2))
    moves.sort(key="handoff".__eq__)  # nothing follows a handoff
    place = f"{label} {agent}"
    replies = []
    for move in dict.fromkeys(moves):
        match move:
            case "payments":
                replies += [[("pay", {"label": place, "amount": amount})] for amount in amounts_to_pay(place)]
            case "both":
                replies.append([("look", {"label": f"{place} {side}"}) for side in ("left", "right")])
            case "specialist":
                replies.append([("clerk", {"request": f"Please see to {label}"})])
            case "handoff":
                replies.append([("transfer_to_billing" if agent == "desk" else "transfer_to_desk", {})])
            case "approval":
                replies.append([("guarded", {"label": place, "is_wanted": chance.random() < 0.5})])
            case _:
                replies.append([(move, {"label": place})])
    return replies, f"A {chance.choice(ENDS)} answer of {agent}."


def model_of(agent):
    async def reply(messages):
        asked_at = max(at for at, message in enumerate(messages) if message.role == "user")
        label = LABEL.findall(messages[asked_at].content)[-1]
        note("requests", [label, agent, repr(messages).replace(PROMPT, "")])
        if not is_new_program():
            await asyncio.sleep(random.uniform(0, 0.5))
        replies, answer = script_of(agent, label)
        number = sum(message.role == "assistant" for message in messages[asked_at:])
        if number >= len(replies):
            return answer
        return Reply("", tuple(ToolCall(f"{label}.{number}.{at}", *call) for at, call in enumerate(replies[number])))

    return ScriptedProvider(reply)


def add_agent(name, **options):
    return app.add(name, LLMAgent, model_of(name), PROMPT, concurrency=50, **options)


clerk = add_agent("clerk", tools=[pay, look, broken])
TOOLS = [pay, look, broken, hang, guarded, clerk]
desk = add_agent(
    "desk",
    tools=TOOLS,
    handoffs=["billing"],
    memory={"tool_calls": True},
    check_question=check_question,
    check_answer=check_answer,
)
billing = add_agent("billing", tools=TOOLS, handoffs=["desk"], memory={"messages": 4}, summarize=summarize)
