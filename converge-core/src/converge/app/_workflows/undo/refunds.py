"""Whether a step in `except` may have taken back a payment, on which a retry would then build. No I/O.

A *payment* is a step that has read its `once_key`, or a subtask, which may have. A reaction *looks like a refund* if

- it gets the result of a payment; or
- it reads its own key, and gets no argument, or a value that an earlier call got or returned.

That is a guess, which only an automatic retry relies on. `converge.coordination._refunds` asks a person.
"""

from itertools import islice
from typing import Final, NamedTuple
lazy from collections.abc import Iterable, Iterator

from converge.coordination._journal import WARNING, is_done
from converge.core._exact_form import plain_part
lazy from converge.app._workflows.identity.call_identity import Call, Request
lazy from converge.coordination._journal import Entry, Fields

_MAX_VALUES: Final = 256  # of the arguments of one call, as an attempt keeps these in memory


class RecordedCall(NamedTuple):
    """A call that the failed body has made."""

    call: Call
    entry: Entry
    given: tuple[int, ...]
    """From `values_given_to`."""
    is_reaction: bool


class _Payment(NamedTuple):
    entry_key: str
    given: set[int]
    returned: set[int]
    has_failed: bool


def values_given_to(request: Request) -> tuple[int, ...]:
    """Return the hashes of the texts and numbers in the arguments of a call, the outermost first."""
    arguments = request.arguments
    if request.kind == "task" and isinstance(arguments, list):
        _objective, arguments, *_ = arguments  # see `request_of`
    return tuple(islice(_hashes_in(arguments), _MAX_VALUES))


def find_refunds(calls: Iterable[RecordedCall], *, knows_payments: bool) -> dict[str, Fields]:
    """Return, by entry key, the fields to record for the calls that may be refunds, and for the payments before them.

    Only a reaction can be a refund: a call that the body has made because of the failure, as in an `except` block.
    Unless the journal `knows_payments`, its steps lack the field `paid`, and each that has succeeded counts as a
    payment.
    """
    changes: dict[str, Fields] = {}
    payments: list[_Payment] = []
    known: set[int] = set()  # the values that earlier calls got or returned
    has_acted = False
    payments_in_doubt = 0  # how many had been made at the last reaction that looks like a refund
    for call, entry, given_values, is_reaction in calls:
        given = set(given_values)
        returned = set(_hashes_in(plain_part(entry.get("result"))))
        is_effect = call.kind in ("step", "task") and "purpose" not in entry

        if is_effect and not is_reaction:
            has_acted = True
            if _is_payment(entry, knows_payments=knows_payments):
                payments.append(_Payment(call.entry_key, given, returned, has_failed=not is_done(entry)))
        elif is_effect and not entry.get("is_no_refund"):
            is_like_refund = False
            payment = _likeliest_payment(payments, given, entry) if _is_for_failure(call) else None
            if payment is not None:
                reuses_values = not given or not given.isdisjoint(known)
                has_receipt = not given.isdisjoint(payment.returned)
                is_like_refund = has_receipt or (_may_have_read_key(entry) and reuses_values)
                suspicion: Entry = {"may_refund": payment.entry_key, "is_like_refund": is_like_refund}
                changes[call.entry_key] = suspicion
            if is_like_refund:
                payments_in_doubt = len(payments)
            elif has_acted and given <= known:
                # Without a key, `refund(order)` looks exactly like `alert(order)`.
                changes[WARNING] = {"text": _warning_of(call.name)}
        known |= given | returned

    # If the task runs anew with its caller, it must not take these payments for granted either.
    for payment in payments[:payments_in_doubt]:
        changes[payment.entry_key] = {"maybe_undone": True}
    return changes


def _is_payment(entry: Entry, *, knows_payments: bool) -> bool:
    """Return whether the call in `entry` may have paid, so that a later step could be its refund."""
    # Converge takes such a call back itself, and a retry then makes it anew.
    if "compensation" in entry:
        return False
    # A step may have paid although it has failed, as by a timeout. Its retry would get the same key.
    if entry.get("paid"):
        return True
    return is_done(entry) and (_may_have_read_key(entry) or not knows_payments)


def _may_have_read_key(entry: Entry) -> bool:
    return bool(entry.get("paid") or entry.get("has_subtasks")) or entry["kind"] == "task"


def _is_for_failure(call: Call) -> bool:
    """Return whether a reaction runs only after a failure. A plain `finally` block runs after a success too."""
    return call.site is None or call.site.is_chosen or not call.site.is_in_finally


def _likeliest_payment(payments: list[_Payment], given: set[int], reaction: Entry) -> _Payment | None:
    """Return the payment whose result a reaction gets, or else the last with one of its arguments, or else the last."""
    # One failure after another is a fallback that has not worked, as in "card, else transfer".
    candidates = [payment for payment in payments if not (payment.has_failed and "error" in reaction)]

    def likeness(payment: _Payment) -> tuple[bool, int]:
        return not given.isdisjoint(payment.returned), len(given & payment.given)

    return max(reversed(candidates), key=likeness, default=None)


def _hashes_in(plain: object) -> Iterator[int]:
    """Yield the hashes of the texts and numbers in plain data, the outermost first. Skips flags and empty ones."""
    values = [plain]
    for value in values:  # the list grows meanwhile
        if isinstance(value, dict):
            values += value.values()
        elif isinstance(value, list | tuple):
            values += value
        elif value and value is not True:
            yield hash(value)


def _warning_of(name: str) -> str:
    return (
        f"it resumes although {name} ran when it failed, and may have undone an earlier step; if so, write "
        "compensate= on that step"
    )
