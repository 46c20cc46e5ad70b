"""Faults, approvals and budgets all at once, in generated cases."""

from random import Random

from converge.app import TaskFailed
from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._generated import Case, CaseOutcome
from converge.extensions.llm.testing._scenarios.shared import (
    await_and_approve,
    run_together,
)
lazy from converge.extensions.llm.testing._model import Model
lazy from converge.extensions.llm.testing._scene import Scene


class CombinedScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_combinations_of_faults_approvals_and_budgets(self, scene: Scene, model: Model) -> None:
        random = Random(self.seed)  # noqa: S311  # no secret
        cases = [Case.generate(f"case-{number}", random) for number in range(self.combinations)]
        agent = scene.add(["pay"], concurrency=len(cases))

        async def check(case: Case) -> None:
            script = model.script(case.name, *case.calls, faults=case.faults)
            handle = await agent.options(budget={"requests": case.budget}).submit(script.prompt).stored()
            try:
                ending = await handle
            except TaskFailed as failed:
                ending = failed.reason
            effects = [call for call in scene.effects if call[1].startswith(f"{case.name}/")]
            approvals = sum(f"{case.name}/" in repr(each.readable) for each in scene.approvals.all())
            outcome = CaseOutcome(script.log, effects, approvals, is_completed=ending == script.answer)
            assert outcome == case.expected(), f"seed {self.seed}: {case} ended with {ending!r}"
            assert outcome.is_completed or "budget" in ending

        async with scene.app:
            await await_and_approve(
                scene, run_together(*map(check, cases)), denied=[call for case in cases for call in case.denied]
            )
