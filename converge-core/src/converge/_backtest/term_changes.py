"""How the hooks and the waits of a rerun differ from the recorded ones; see `durable.call_terms`. No I/O.

A body may compute a duration from the clock, to sleep until a date, or from chance. Such a duration differs in each run
of the same code. Its microseconds give it away, as no constant has any.

A random whole number of seconds has none, and so counts as a change. It is also a finding if `check_question` now
rewrites a question differently.
"""

from typing import Final

from converge._backtest.call_texts import describe_duration, live_option_advice
from converge._backtest.equal_calls import left_at_default
from converge.app._workflows.identity.call_terms import HookTerms, WaitTerms
lazy from converge._backtest.past import PastCall
lazy from converge._backtest.trial import Totals, Trial
lazy from converge.app._workflows.identity.call_identity import Request
lazy from converge.coordination._journal import Entry

# Why a term cannot be compared.
_COMPUTED: Final = "computed from the clock or from chance"
_NO_DIGEST: Final = "without source code, or with very large constants"
_NOT_RECORDED: Final = "not recorded"

_LOCATIONS: Final = {"sleep": "in the sleep", "event": "for the event"}


class TermChanges:
    """Adds its findings to `trial`, and to `totals` what it cannot compare."""

    def __init__(self, trial: Trial, totals: Totals, *, has_terms: bool) -> None:
        self._trial = trial
        self._not_compared = totals.not_compared
        self._has_terms = has_terms

    def compare(self, request: Request, past: PastCall) -> None:
        """Compare a call with the recorded one that it repeats: the duration of a wait, or the code of a hook.

        Skips the trial if a hook has changed, since the recorded result is then another function's. If the journal does
        not say which defaults the call has used, they are listed as not compared.
        """
        may_lack_defaults = not self._has_terms and not past.terms and past.subtask is None
        if isinstance(request.terms, WaitTerms):
            self._compare_duration(past, request.terms.seconds)
        elif isinstance(request.terms, HookTerms):
            self._compare_code(past, request.terms.code)
        elif may_lack_defaults and left_at_default(request):
            self._not_compared[_NOT_RECORDED].add(f"the defaults of {past.name}")

    def compare_checked_text(self, hook: PastCall, outcome: Entry | None) -> None:
        """Take the `outcome` of a hook that has really run, or None for a hook that the new program lacks.

        A model may give the same answer, although it now reads the card number that `check_question` had masked.
        """
        if hook.name != "check_question" or _replacement_in(hook.outcome) == _replacement_in(outcome):
            return
        change = "would show its model another text than check_question had let through"
        if change not in self._trial.differences:  # a turn may check many texts
            self._trial.add_difference(change, change)

    def _compare_code(self, hook: PastCall, code: str | None) -> None:
        recorded = hook.terms.get("code")
        if recorded is None or code is None:
            reason = _NO_DIGEST if "code" in hook.terms else _NOT_RECORDED
            self._not_compared[reason].add(f"the code of {hook.name}")
        elif recorded != code:
            advice = live_option_advice(hook.name)
            self._trial.skip(f"the code of {hook.name} has changed, or a constant that it reads; {advice}")

    def _compare_duration(self, past: PastCall, seconds: float | None) -> None:
        """Compare the duration of a sleep, or the timeout of a wait for an event."""
        if "seconds" not in past.terms:
            self._note_not_compared(_NOT_RECORDED, past.name)
            return
        recorded = past.terms["seconds"]
        if seconds == recorded:
            return
        if seconds is not None and recorded is not None and _may_be_same_code(recorded, seconds):
            self._note_not_compared(_COMPUTED, past.name)
            return
        location = f"{_LOCATIONS[past.kind]} {past.name}"
        change = f"would wait {describe_duration(seconds)} {location}, in place of {describe_duration(recorded)}"
        self._trial.add_difference(change, f"would wait for another time {location}")

    def note_added_sleep(self, name: str, seconds: float | None) -> None:
        """Take a sleep that the past lacks."""
        if not self._has_terms:
            self._note_not_compared(_NOT_RECORDED, name)
        else:
            change = f"would also wait {describe_duration(seconds)} in the sleep {name}"
            self._trial.add_difference(change, f"would also wait in the sleep {name}")

    def note_dropped_sleep(self, past: PastCall) -> None:
        """Take a sleep that the new code has not made."""
        if "seconds" not in past.terms:
            self._note_not_compared(_NOT_RECORDED, past.name)
        else:
            change = f"would no longer wait in the sleep {past.name}"
            self._trial.add_difference(change, change)

    def note_timers(self) -> None:
        """Learn that the body has used a timeout or a sleep of asyncio."""
        self._not_compared[_NOT_RECORDED].add("the durations of asyncio's timeouts and sleeps")

    def _note_not_compared(self, reason: str, name: str) -> None:
        self._not_compared[reason].add(f"the duration of {name}")


def _replacement_in(outcome: Entry | None) -> object:
    """Return the text that a check of `LLMAgent` has put in place of the given one, if any."""
    verdict = (outcome or {}).get("result")
    return verdict.get("replaced") if isinstance(verdict, dict) else None


def _may_be_same_code(recorded: float, seconds: float) -> bool:
    """Return whether unchanged code may have computed both durations."""
    is_now_constant = seconds > 0 and _is_round(seconds)  # `max(0, …)` gives 0 once the date has passed
    is_shifted = _is_round(seconds - recorded)  # both come from the same recorded time
    return not (_is_round(recorded) or is_now_constant or is_shifted)


def _is_round(seconds: float) -> bool:
    return abs(seconds - round(seconds, 2)) < 1e-7
