"""A rule, an LLMAgent and a Pydantic AI agent vote on releases. The rule holds a veto."""

from datetime import timedelta
from typing import Any

from board_models import quality_model, security_model
from pydantic_ai import Agent

from converge.app import App, Member
from converge.extensions.llm import LLMAgent

app = App()
board = app.pool("board", governance={"use": "veto", "veto_agent_id": "counsel"})


class Counsel(Member):
    def vote(self, question: dict[str, Any], options: list[str]) -> str:
        return "yes" if question["licensed"] else "veto"


board.add(app.add("counsel", Counsel))
board.add(app.add("quality", LLMAgent, quality_model, "Approve a release only if no test fails."))
board.add(app.add("security", Agent(security_model, instructions="Approve a release only if it has no advisory.")))


@app.workflow(budget={"requests": 10})
async def review(release: str, failing_tests: int = 0, advisories: int = 0, licensed: bool = True) -> str:
    facts = {"release": release, "failing_tests": failing_tests, "advisories": advisories, "licensed": licensed}
    ballot = await board.ballot(facts, ["yes", "no"], timeout=timedelta(days=2))
    answers = ", ".join(f"{name}: {answer}" for name, answer in (ballot.votes | ballot.missing).items())
    return f"Release {release}? {ballot.option or 'no decision'} ({answers})"


async def main() -> None:
    print(await review.submit("1.0", advisories=1))
    print(await review.submit("1.1", failing_tests=3, advisories=1))
    print(await review.submit("1.2", licensed=False))


if __name__ == "__main__":
    app.run(main())
