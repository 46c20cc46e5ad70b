"""The vendor whose model all agents of the shop use. Asked the same question anew, it varies as real models do."""

import re
from collections import Counter

from attrs import evolve, frozen

from converge.testing.llm import Answer, FunctionCall
from tests.llm.providers.strict_vendors import OpenAIChat, Refusal, Said
from tests.matrix.shop.world import Place

LOOK = "look"
RESULT = re.compile(r"\b(paid|worked|are due)\b")


@frozen
class Model:
    """What a callee's model does in each conversation but the first, in which it pays A and then B."""

    calls: tuple
    rewords: bool = False


DEFAULT_MODEL = "detour"
MODELS = {
    "detour": Model((LOOK, "A", "B")),  # each payment gets another position
    "same": Model(("A", "B")),
    "swap": Model(("B", "A")),
    "reword": Model(("A", "B"), rewords=True),
}


class Vendor(OpenAIChat):
    """Notes each request in the world, with the text of a call that has just failed."""

    def __init__(self, world, settings, model):
        super().__init__(self._answer)
        self._world = world
        self._settings = settings
        self._model = model
        self._conversations = Counter()  # of each cell's callee

    def check(self, body, prompt):
        task, cell = question_in(prompt)
        failures = [call.result for call in prompt.calls[-1:] if has_failed(call)]
        self._world.note(cell, "model", failures=failures)
        if task == "Pay for" and len(prompt.calls) == 1:
            try:
                self._world.reach_blocking(cell, Place.SECOND_REPLY)
            except ConnectionError as error:
                raise Refusal(str(error)) from None

    def _answer(self, prompt):
        task, cell = question_in(prompt)
        answer = self._answer_callee(prompt, cell) if task == "Pay for" else self._answer_caller(prompt, cell)
        return evolve(answer, input_tokens=len(str(prompt.body)) // 4)  # with fewer, Converge suspects dropped tools

    def _answer_caller(self, prompt, cell):
        """Have the orders paid. With retries, look at the orders after a failure, and try once more."""
        script = ["have_paid", LOOK, "have_paid"] if self._settings.retries else ["have_paid"]
        has_worked = any(call.name == "have_paid" and not has_failed(call) for call in prompt.calls)
        is_over = has_worked or len(prompt.calls) == len(script)
        if is_over or "have_paid" not in str(prompt.body.get("tools")):
            return Answer("Done.")
        return Answer("", (FunctionCall(script[len(prompt.calls)], {"cell": cell}),))

    def _answer_callee(self, prompt, cell):
        """Follow the script. If its first call fails, look at the orders and begin again."""
        number = self._number_of_conversation(prompt, cell)
        script = ("A", "B") if number == 1 else self._model.calls
        if prompt.calls and has_failed(prompt.calls[0]):
            script = (script[0], LOOK, *script)
        if len(prompt.calls) == len(script):
            return Answer("Done.")
        return Answer(f"Conversation {number}", (self._call(cell, script[len(prompt.calls)], number),))

    def _number_of_conversation(self, prompt, cell):
        """Count a new conversation, or read the number from the model's first reply."""
        if prompt.calls:
            return int(re.search(r"Conversation (\d+)", texts_in(prompt))[1])
        self._conversations[cell] += 1
        return self._conversations[cell]

    def _call(self, cell, order, number):
        if order == LOOK:
            return FunctionCall(LOOK, {"cell": cell})
        name = "pay_much" if order == "B" and self._settings.needs_approval else "pay"
        reason = f"due, as I said {number} times" if self._model.rewords else "due"
        return FunctionCall(name, {"cell": cell, "order": order, "reason": reason})


def texts_in(prompt):
    return "\n".join(part.text for part in prompt.parts if isinstance(part, Said))


def question_in(prompt):
    """Return "See to" for a caller or "Pay for" for a callee, and the cell."""
    return re.search(r"(See to|Pay for) (\w+\.\w+)", texts_in(prompt)).groups()


def has_failed(call):
    return RESULT.search(call.result[:200]) is None
