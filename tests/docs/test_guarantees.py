"""Each promise of the guarantees has a test with the marker `guarantee`, which one of the two tiers runs."""

import importlib
import inspect
import re
from functools import cache

from tests.docs.reader import ROOT

TEXT = "\n".join(page.read_text() for page in ROOT.glob("docs/reference/guarantees*.md"))
PROMISES = [
    " ".join(re.sub(r"\]\([^)]*\)|[\[`]", "", bold).split())  # without links and backticks
    for bold in re.findall(r"\n\n\*\*(.*?)\*\*", TEXT, re.DOTALL)
]


def marks_of(scope):
    marks = getattr(scope, "pytestmark", [])
    return marks if isinstance(marks, list) else [marks]


def is_soak(mark):
    """Whether this mark leaves no case of a test outside the soak."""
    if mark.name == "parametrize":
        return all(any(map(is_soak, getattr(case, "marks", ()))) for case in mark.args[1])
    return mark.name == "soak"


def markers_under(*scopes):
    """Yield the text of each marker in the last scope, with the module, class and function of its test."""
    for name, member in vars(scopes[-1]).items():
        if not name.lower().startswith("test") or getattr(member, "__module__", None) != scopes[0].__name__:
            continue
        for mark in marks_of(member):
            if mark.name == "guarantee" and inspect.isclass(member):  # it inherits these from a contract suite
                yield from ((mark.args[0], (*scopes, member, getattr(member, test))) for test in mark.kwargs["tests"])
            elif mark.name == "guarantee":
                yield mark.args[0], (*scopes, member)
        if inspect.isclass(member):
            yield from markers_under(*scopes, member)


@cache
def markers():
    files = [file for file in ROOT.glob("tests/**/test_*.py") if "@pytest.mark." + "guarantee" in file.read_text()]
    modules = [importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts)) for file in files]
    return [marker for module in modules for marker in markers_under(module)]


def test_every_promise_has_a_test():
    starts = tuple(start for start, _ in markers())
    assert PROMISES
    assert [promise for promise in PROMISES if not promise.startswith(starts)] == []


def test_every_marker_names_one_promise():
    assert [start for start, _ in markers() if sum(promise.startswith(start) for promise in PROMISES) != 1] == []


def test_no_marked_test_is_left_to_the_soak():
    in_soak = [scopes[-1] for _, scopes in markers() for scope in scopes if any(map(is_soak, marks_of(scope)))]
    assert in_soak == []
