"""After any change of its class, in any nesting, a waiting value arrives right or is refused by class and field."""

import asyncio
import gc
import random
import sys
from itertools import count

import pytest

from converge.app import TaskFailed
from converge.core._values import notices
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time
from tests.core.app import changing_classes as programs
from tests.core.app.changing_classes import CHANGES, CODES, GONE, INNERMOST, KINDS, NESTINGS, OLD
from tests.thorough import THOROUGH

_NUMBERS = count()


class Example:
    def __init__(self, chance, change):
        self.change_name, self.change = change, CHANGES[change]
        kinds = [name for name, kind in KINDS.items() if kind.hook or not self.change.new.code]
        self.kind = chance.choice(kinds)
        self.code = chance.choice([*CODES]) if KINDS[self.kind].hook else "no code"
        if self.change.validates == "to" and self.code == "lower case":  # that code is written for a text
            self.code = "no code"
        outer = [*NESTINGS]
        if self.kind == "pydantic dataclass":  # in a field of its own classes, msgspec runs no validator of pydantic's
            outer = [name for name in outer if name == "model" or not NESTINGS[name].holder]
        self.places = [chance.choice([*INNERMOST]), *chance.sample(outer, chance.randrange(3))]
        self.nestings = [INNERMOST[self.places[0]], *(NESTINGS[name] for name in self.places[1:])]
        # A large value has no spare exact form.
        self.note = chance.choice(["", ', note="n"', ', note="n" * 17_000'])
        if change == "a renamed field":  # nothing is lost with a field that nobody has set
            self.note = self.note or ', note="n"'

    def __repr__(self):
        return repr((self.change_name, self.kind, self.code, self.places, self.note))

    def run(self):
        """Return what was sent, and the payout that arrived or why none did. Return None if none can be sent."""
        number, store, arrived = next(_NUMBERS), MemoryStore(), []
        names = {"store": store, "arrived": arrived}
        try:
            old = programs.deploy(number, self.kind, OLD, CODES[self.code], self.nestings, is_gone=False, **names)
            old.payout = eval(f'Payout(amount=25, to="ann", express=True{self.note})', vars(old))
            value = eval(programs.nested("payout", self.nestings), vars(old))
            task_id = old.job.submit(value).id
        except TypeError, RuntimeError:  # pydantic takes no class of attrs or msgspec in its fields
            return None
        sent = fields_of(programs.taken_out(value, self.nestings))
        # The classes of the old version must be gone, as they are in a new process.
        for kind in filter(lambda kind: isinstance(kind, type) and kind.__module__ == old.__name__, vars(old).values()):
            kind.__qualname__ = "gone"
        try:
            new = programs.deploy(
                number, self.kind, self.change.new, CODES[self.code], self.nestings, is_gone=True, **names
            )
            return sent, run_in_virtual_time(self._outcome(new, task_id, arrived))
        finally:
            sys.modules.pop(f"shop{number}")
            sys.modules.pop(f"models{number}", None)

    async def _outcome(self, program, task_id, arrived):
        async with program.app.workers():
            try:
                await asyncio.wait_for(program.job.handle(task_id), 1_000)
            except TaskFailed as failed:
                return failed.reason
        return programs.taken_out(arrived[0], self.nestings)

    def right_fields(self, sent):
        fields = dict(sent)
        for name, difference in self.change.differences.items():
            fields[name] = difference(sent[name]) if callable(difference) else difference
        return {name: value for name, value in fields.items() if value is not GONE}

    def allowed_refusal(self):
        """Return the name by which the value may be refused, or None if it has to arrive."""
        change, new = self.change, self.change.new
        is_large = "17_000" in self.note
        if is_large and "union" in self.places[0] and (new != OLD or self.code == "file is gone"):
            return "Pay"  # validation may prefer its twin
        if self.change_name == "a renamed field" and self.code == "file is gone":
            return "Payout"  # its new name is a new field, which the validator might fill
        if self.change_name == "a renamed field" and self.kind == "named tuple":
            return "note"  # as the lost field, or among the stored names of the new one's place
        if change.refuses:
            return f"Payout.{change.refuses}"
        if self.change_name == "a validator that repeats" and self.code != "file is gone":
            return "Payout.amount"
        if self.kind == "named tuple" and (new.kind or self.change_name in ("another order", "a field less")):
            return "Payout"  # its plain form is a list, so it may only grow at its end
        if self.code == "file is gone" and (is_large or len(new.fields) > len(OLD.fields)):
            return new.name  # it has to be validated, and the validator of the whole class refuses
        if change.validates and (
            self.code == "file is gone" or (self.code, change.validates) == ("in cents", "amount")
        ):
            return f"Payout.{change.validates}"
        if new.name != OLD.name and "union" in self.places[0]:
            return "Pay"  # "a stored Payout could be Payment or Twin", or a reason below
        # Another class may be that of another program, whose validators have never seen the value.
        is_other_class = (new.name, new.module) != (OLD.name, OLD.module)
        if is_other_class and self.code == "file is gone":
            return new.name
        if new.name != OLD.name and self.code == "in cents":
            return "Payment.amount"
        return None


def fields_of(payout):
    names = ("amount", "to", "express", "note", "unit", "tags")
    fields = {name: getattr(payout, name) for name in names if hasattr(payout, name)}
    if type(fields["to"]).__name__ == "Person":
        fields["to"] = str(fields["to"])
    return fields | {"set": getattr(payout, "model_fields_set", None)}


@pytest.mark.guarantee("If you change a class")
@pytest.mark.parametrize("change", CHANGES)
def test_a_value_arrives_right_or_is_refused_by_class_and_field(change, caplog):
    chance, tried = random.Random(change), 0
    while tried < (300 if THOROUGH else 12):
        example = Example(chance, change)
        caplog.clear()
        notices._warn_once.cache_clear()
        if (outcome := example.run()) is None:
            continue
        tried += 1
        check(example, *outcome, " ".join(r.getMessage() for r in caplog.records if r.name == "converge.values"))
    gc.collect()


def check(example, sent, arrived, warnings):
    change = example.change
    if isinstance(arrived, str):
        assert example.allowed_refusal() is not None, (example, arrived)
        assert example.allowed_refusal() in arrived, (example, arrived)
        return
    assert change.refuses is None, (example, arrived)
    assert type(arrived).__name__ == change.new.name, example

    right, fields = example.right_fields(sent), fields_of(arrived)
    was_set, is_set = right.pop("set"), fields.pop("set")
    if was_set is not None and is_set is not None:
        assert is_set == was_set & right.keys(), example
    assert repr(fields) == repr(right), example
    if change.warns:
        assert change.warns in warnings, example
    elif not change.new.code:
        assert not warnings, example
