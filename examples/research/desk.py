"""Three agents with a model and one without: a cited answer to a question, from real files.

The editor, who has no model, directs the work: the planner splits the question, the researcher finds lines in the
library, the planner writes the answer, the editor checks in code that each quote appears where the answer says, and the
critic judges it. An answer whose quotes are not there, or that the critic rejects, is written once more. Each task has
a typed result. All of it is in the store, so a run that was killed resumes where it stopped.
"""

import asyncio
from pathlib import Path
from typing import Any, Self, TypeVar, cast
lazy from collections.abc import Sequence

import msgspec
from attrs import asdict, frozen
from desk_library import Citation, Library

from converge.core.agent import Agent, AgentState
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, LLMAgentOptions, result_schema
lazy from converge.core.decisions import Decision
lazy from converge.core.identity import Identity
lazy from converge.core.message import Message

POOL = "desk"
ROUNDS = 2
MAX_QUESTIONS = 4
MAX_REQUESTS = 60  # for the whole job, by all three agents
T = TypeVar("T")


@frozen
class Plan:
    """What has to be looked up."""

    questions: list[str]


@frozen
class Findings:
    """Lines of the library that answer a question."""

    findings: list[Citation]


@frozen
class Draft:
    """An answer, and what it rests on."""

    answer: str
    citations: list[Citation]


@frozen
class Verdict:
    """What the critic thinks of an answer."""

    accept: bool
    why: str


@frozen(kw_only=True)
class EditorOptions:
    """`[editor]`: the question, the folder of texts, and the file for the answer; relative to the config's folder."""

    question: str
    library: Path = Path("library")
    answer: Path = Path("answer.md")
    job: str = "research"
    timeout_sec: float = 1800.0


@frozen(kw_only=True)
class ResearcherOptions(LLMAgentOptions):
    """The options of an LLM agent, plus the folder of texts."""

    library: Path = Path("library")


class Researcher(LLMAgent):
    """An agent with a model, which can search and read the library and nothing else."""

    converge_options = ResearcherOptions

    @classmethod
    def from_options(cls, options: LLMAgentOptions, *, identity: Identity) -> Self:
        assert isinstance(options, ResearcherOptions)  # what `converge_options` names
        researcher = cls(identity, cast("Any", options.provider), **options.arguments())
        researcher.tools = tuple(Library(_here(options.library)).tools())
        return researcher


class Editor(Agent):
    """Hands out the tasks, checks the citations and publishes the answer."""

    converge_options = EditorOptions

    def __init__(
        self, identity: Identity, *, question: str, library: Path, answer: Path, job: str, timeout_sec: float
    ) -> None:
        super().__init__(identity)
        self._question, self._answer, self._job, self._timeout = question, _here(answer), job, timeout_sec
        self._library = Library(_here(library))

    async def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        try:
            async with asyncio.timeout(self._timeout):
                print(await self._answered())
        except ValueError as error:
            print(f"no answer: {error}")
        except TimeoutError:
            print(f"no answer within {self._timeout:.0f} s")
        self.state = AgentState.OFFLINE
        return []

    async def _answered(self) -> str:
        plan = await self._do("plan", "plan", _PLANNING, Plan)
        looked_up = await asyncio.gather(
            *(
                self._do(f"look-up-{n}", "research", f"Find lines of the library that answer: {question}", Findings)
                for n, question in enumerate(plan.questions[:MAX_QUESTIONS], 1)
            )
        )
        findings = [asdict(finding) for one in looked_up for finding in one.findings]
        objection = ""
        for number in range(1, ROUNDS + 1):
            objection = await self._round(number, findings, objection)
            if not objection:
                return f"the answer is in {self._answer.name}"
        return f"no answer: {objection}"

    async def _round(self, number: int, findings: list[dict[str, Any]], objection: str) -> str:
        """Return the objection to this round's answer; empty if the answer was published."""
        draft = await self._do(f"write-{number}", "plan", _WRITING, Draft, findings=findings, objection=objection)
        problems = [problem for one in draft.citations if (problem := self._library.problem(one))]
        if problems or not draft.citations:
            return "; ".join(problems) or "the answer has no citations"
        verdict = await self._do(f"review-{number}", "review", _REVIEWING, Verdict, **asdict(draft))
        if not verdict.accept:
            return f"the critic did not accept it: {verdict.why}"
        self._answer.write_text(self._published(draft), encoding="utf-8")
        return ""

    async def _do(self, name: str, capability: str, objective: str, result: type[T], **inputs: Any) -> T:
        """Submit a task unless it exists, and return its result. Raises `ValueError` with the reason if it fails."""
        assert self.context.tasks is not None
        task = Task(
            id=f"{self._job}-{name}",
            objective=objective,
            inputs={"question": self._question, **inputs},
            outputs=result_schema(result),
            pool_id=POOL,
            required_capabilities=[capability],
            constraints={"max_retries": 1},
        )
        task.spend_from(Task(id=self._job, constraints={"budget": {"requests": MAX_REQUESTS}}))
        await self.context.run(self.context.tasks.submit, task)
        (task,) = await self.context.wait_for_tasks([task.id])
        if task.error is not None:
            raise ValueError(f"{name}: {task.error}")
        return msgspec.convert(task.result, result)

    def _published(self, draft: Draft) -> str:
        sources = "\n".join(f"[{n}] {one.file}:{one.line}: “{one.quote}”" for n, one in enumerate(draft.citations, 1))
        return f"# {self._question}\n\n{draft.answer}\n\n{sources}\n"


_PLANNING = f"Which questions have to be looked up to answer the question? Write 1 to {MAX_QUESTIONS}."
_WRITING = (
    "Answer the question from the findings alone, in a few sentences with marks like [1]. The citations are in the "
    "order of the marks; a quote is words of that line."
)
_REVIEWING = "Judge whether the answer answers the question and says no more than its citations. Say why in a sentence."


def _here(path: Path) -> Path:
    return path if path.is_absolute() else Path(__file__).parent / path
