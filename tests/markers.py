"""A pytest plugin that reads the tier of each test from its markers, and adds the option `--tier`.

A test is in the slowest tier that its markers name: `quick`, `slow` or `soak`. Without any of them, it is slow.
`quick_cases`, `soak_cases` and `soak_except` give such a marker to some cases of a function, or some tests of a class.
"""

lazy from collections.abc import Generator
lazy from pathlib import Path

import pytest

CASE_MARKERS = ("quick_cases", "soak_cases", "soak_except")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["quick", "slow"], help="only the tests of `make test`, or of `make test-slow`")


def tier_of(test: pytest.Item) -> str:
    return next((tier for tier in ("soak", "slow", "quick") if test.get_closest_marker(tier)), "slow")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The quick tier imports only the files that spell out `mark.quick` or `mark.quick_cases`."""
    is_test_file = collection_path.match("test_*.py")
    if config.getoption("tier") == "quick" and is_test_file and b"mark.quick" not in collection_path.read_bytes():
        return True
    return None  # False would override `--ignore`


def mark_cases(owner: pytest.Function | pytest.Class, names_by_test: dict[pytest.Function, set[str]]) -> None:
    """Give each test the marker `quick` or `soak`, if a case marker of `owner` asks for that under one of its names."""
    known_names = set().union(*names_by_test.values())
    for marker in owner.own_markers:
        if marker.name not in CASE_MARKERS:
            continue
        if unknown_names := set(marker.args) - known_names:
            message = f"{marker.name} of {owner.name.partition('[')[0]} names no such case: {sorted(unknown_names)}"
            raise pytest.Collector.CollectError(message)
        for test, names in names_by_test.items():
            is_named = not names.isdisjoint(marker.args)
            is_chosen = not is_named if marker.name == "soak_except" else is_named
            if is_chosen:
                test.add_marker(marker.name.partition("_")[0])


def mark_cases_in(collector: pytest.Module | pytest.Class, tests: list[pytest.Function]) -> None:
    """Apply the case markers of the functions in a file or class, and those of the class itself."""
    cases_by_function: dict[str, list[pytest.Function]] = {}
    for test in tests:
        cases_by_function.setdefault(test.originalname, []).append(test)
    for cases in cases_by_function.values():
        # Each case has a copy of the markers of its function.
        mark_cases(cases[0], {case: {case.callspec.id} for case in cases if hasattr(case, "callspec")})
    if isinstance(collector, pytest.Class):
        mark_cases(collector, {test: {test.originalname, test.name} for test in tests})


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Apply the case markers while all cases are there, before an id on the command line or `-m` chooses among them."""
    report = yield
    if not isinstance(collector, pytest.Module | pytest.Class):
        return report
    try:
        mark_cases_in(collector, [node for node in report.result if isinstance(node, pytest.Function)])
    except pytest.Collector.CollectError as error:
        return pytest.CollectReport(collector.nodeid, "failed", longrepr=str(error), result=[])
    return report


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (tier := config.getoption("tier")) is not None:
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]
