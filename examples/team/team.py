"""A research team that answers in a chat: a planner, scouts that work side by side, a judge and a writer.

The user sees a card for each search, the writer's text as it is written, and the sources. The planner, the scouts'
notes and the judge stay hidden.
"""

import asyncio
import os
from dataclasses import dataclass

import team_models
from team_library import search

from converge.app import App, emit
from converge.extensions.llm import LLMAgent

MAX_QUERIES = 3
MODEL = os.environ.get("TEAM_MODEL")  # without one, each agent follows a script

PLANNER = "Turn the question into at most three short searches of a library about tea."
SCOUT = "Search the library. Return what each useful page says, with its title and URL."
JUDGE = "Say whether the note helps to answer the question."
WRITER = "Answer in a few sentences of Markdown. Use only the notes, and say so if they are not enough."


@dataclass
class Note:
    title: str
    url: str
    fact: str


app = App("sqlite:team.db")
planner = app.add("planner", LLMAgent, MODEL or team_models.planner, PLANNER, concurrency=10)
scout = app.add("scout", LLMAgent, MODEL or team_models.scout, SCOUT, tools=[search], concurrency=30)
judge = app.add("judge", LLMAgent, MODEL or team_models.judge, JUDGE, concurrency=30)
writer = app.add("writer", LLMAgent, MODEL or team_models.writer, WRITER, concurrency=10)


async def find_notes(query: str) -> list[Note]:
    return await scout.returning(list[Note]).options(show=f"Searching: {query}").ask(query)


async def is_useful(note: Note, question: str) -> bool:
    return await judge.returning(bool).ask(question, note=note.fact)


@app.workflow(budget={"requests": 40})
async def research(question: str, history: list[dict[str, str]]) -> str:
    queries = await planner.returning(list[str]).options(history=history).ask(question)
    found = await asyncio.gather(*(find_notes(query) for query in queries[:MAX_QUERIES]))
    by_url = {note.url: note for notes in found for note in notes}

    # Shown text cannot be taken back, so the judge comes before the writer.
    verdicts = await asyncio.gather(*(is_useful(note, question) for note in by_url.values()))
    notes = [note for note, is_kept in zip(by_url.values(), verdicts, strict=True) if is_kept]
    if not notes:
        return "I found nothing on that. Ask me how to brew or store tea, or about its caffeine."

    for note in notes:
        await emit({"type": "source", "url": note.url, "title": note.title})
    return await writer.options(history=history, show=True).ask(question, notes=notes)
