"""What a file has shown about how it writes values, such as its decimal mark."""

from typing import Final

DECIMAL_MARK: Final = "the decimal mark"
DATE_ORDER: Final = "the order of day and month"


class Undecided(Exception):
    """A value has several readings, and a later row may show which one is meant."""


class Conventions:
    """The answers to questions such as `DECIMAL_MARK`. An option gives one, or the first value that has one reading."""

    def __init__(self, *, decimal: str | None = None, dates: str | None = None) -> None:
        self.dates = dates  # only the option allows short years and serial numbers
        self.delimiter = ","  # between cells; a spreadsheet with decimal commas chooses another one
        self.line = 0  # of the value that is being read
        self.is_complete = False  # whether all rows have been seen
        self.open: set[str] = set()  # the questions that a value waits for
        self.answers: dict[str, str] = {}
        self._sources: dict[str, str] = {}
        for question, option, answer in ((DECIMAL_MARK, "--decimal", decimal), (DATE_ORDER, "--dates", dates)):
            if answer is not None and not answer.startswith("serial"):
                self.answers[question] = answer
                self._sources[question] = f"{option} {answer}"

    def note(self, question: str, answer: str, text: str) -> None:
        """Record that `text` shows this answer. Raises `ValueError` if the file has shown another one."""
        if question not in self.answers:
            self.answers[question] = answer
            self._sources[question] = f"{text!r:.60}" + (f" in line {self.line}" if self.line else "")
            self.open.discard(question)
        elif self.answers[question] != answer:
            raise ValueError(f"{question} differs from that of {self._sources[question]}; write them alike")

    def ask(self, question: str) -> str | None:
        """Return the answer, or None if the file has none. Raises `Undecided` while a later row may have it."""
        if question not in self.answers and not self.is_complete:
            self.open.add(question)
            raise Undecided
        return self.answers.get(question)
