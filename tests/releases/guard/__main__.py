"""Run the tests, examples and docs programs of each release against the present code. It needs the git history.

Each difference must be listed in tests/releases/RELEASE/differences.toml, and each listed one must still occur.
"""

# ruff: noqa: T201  # it is a command

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from scripts.add_release import export, run
from tests.releases.guard.differences import compare, read_differences
from tests.releases.guard.suite import Suite
from tests.releases.recorded import FOLDER, RELEASES, ROOT
from tests.releases.snapshot import read_snapshot
from tests.workers import worker_count

NOT_RUN = ("tests/packaging/", "tests/releases/", "tests/real_")
"""They test how the release was built, or need a real model or coding agent."""
WITH_SOAK = ("tests/docs/", "tests/examples/")
"""Elsewhere, tests with the marker `soak` are left out."""
MOST_REPEATED = 30
"""A test may time out on a busy machine, so a failure is tried once more, alone. More failures have another cause."""
READS_SOURCE = re.compile(r"converge-[\w*-]+/src|/src/converge/")
MODULES = ("converge.core", "converge.cli", "converge.extensions.storage.sqlite", "converge.extensions.llm")
WHERE = "import importlib, sys; [print(importlib.import_module(name).__file__) for name in sys.argv[1:]]"


def removed_early(release):
    file = FOLDER / release / "removed.txt"
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return [line.split()[1] for line in lines if len(line.split()) == 2 and not line.startswith("#")]


def promised_names(release):
    names = {entry.split()[1] for entry in read_snapshot(FOLDER / release / "api.txt")}
    return names - set(removed_early(release))


def select(suite, seen):
    """The tests to run, and how many are left out for which reason. It adds to the tests that were `seen`."""
    selected, left_out = [], Counter()
    for test, statements in suite.tests():
        text = "\n".join(statements)
        if test.startswith(NOT_RUN) or READS_SOURCE.search(text):
            left_out[test] = "not about behaviour"
        elif (test.partition("::")[2], statements) in seen:
            left_out[test] = "the same as a later one"
        else:
            selected.append(test)
        if "__file__" not in text and not test.startswith(NOT_RUN):  # else it reads its own docs or examples
            seen.add((test.partition("::")[2], statements))
    return selected, left_out


def environment():
    variables = {name: value for name, value in os.environ.items() if not re.match(r"CONVERGE_|.*_API_KEY$", name)}
    for name, first in (("PATH", Path(sys.executable).parent), ("PYTHONPATH", Path(__file__).parent)):
        variables[name] = os.pathsep.join(filter(None, [str(first), variables.get(name)]))
    # From e48f21c to 63d404c, test_signals_and_exits_do_to_a_child_what_they_do_elsewhere forks with text in its output
    # buffer, and each child prints that again. It fails on its own release too, unless output is unbuffered.
    variables["PYTHONUNBUFFERED"] = "1"
    return variables


def assert_present_code(tree):
    """A process that starts in `tree`, as the tests and their children do, gets Converge from this checkout."""
    assert not list(tree.glob("converge-*/src")), f"{tree} still holds the source of the release"
    for python in (sys.executable, "python"):
        files = subprocess.check_output([python, "-c", WHERE, *MODULES], cwd=tree, env=environment(), text=True)
        for file in files.splitlines():
            is_present = any(map(Path(file).resolve().is_relative_to, ROOT.resolve().glob("converge-*/src")))
            assert is_present, f"{python} imports {file}; install the distributions of {ROOT} as editable"


def run_tests(release, tree, tests, workers):
    """The outcome and the report of each test. A module that does not load counts as one failed test."""
    if not tests:
        return {}
    removed = [name.partition(":")[2] for name in removed_early(release)]
    public = [name.partition(":")[2] for name in promised_names(release)]
    plan = {"tests": tests, "with_soak": WITH_SOAK, "removed": removed, "public": public}
    (tree / "plan.json").write_text(json.dumps(plan), "utf-8")
    (tree / "outcomes.jsonl").write_text("")
    options = ["-p", "release_plugin", "-W", "ignore::DeprecationWarning", "--continue-on-collection-errors"]
    options += ["-n", workers, "--dist", "loadfile", "-q"]
    options += ["--no-loadscope-reorder"]  # the tests of tools count child processes, so they precede PostgreSQL's
    options += ["--tb", "native"]  # pytest's own styles parse each file, which can raise SystemError on Python 3.11
    options += ["-W", "ignore::ResourceWarning"]  # a test that fails leaves sockets, and a later one gets the blame
    files = sorted({test.partition("::")[0] for test in tests})
    with (tree / "pytest.log").open("a") as log:
        command = [sys.executable, "-m", "pytest", *options, *files]
        code = subprocess.call(command, cwd=tree, env=environment(), stdout=log, stderr=log, stdin=subprocess.DEVNULL)
    if code not in (0, 1, 5):  # 5: all of them have the marker `soak`
        sys.exit(f"pytest ended with exit code {code}: see {tree / 'pytest.log'}")
    outcomes = {}
    for test, *outcome in map(json.loads, (tree / "outcomes.jsonl").read_text("utf-8").splitlines()):
        if outcomes.get(test, [""])[0] not in ("failed", "private"):
            outcomes[test] = outcome
    return outcomes


def last_lines(outcome):
    return outcome[1].splitlines()[-25:]


def check(release, tree, tests, known, workers):
    """Run `tests`, and return what is wrong. The release has the tests `known`."""
    differences = read_differences(FOLDER / release / "differences.toml")
    assert_present_code(tree)
    hanging = {test for difference in differences if difference.hangs for test in difference.tests}
    outcomes = run_tests(release, tree, [test for test in tests if test not in hanging], workers)
    outcomes |= dict.fromkeys(hanging.intersection(tests), ("failed", "not run"))
    unlisted, _ = compare(outcomes, differences, known)
    again = [test for test in unlisted if "::" in test]
    if 0 < len(again) <= MOST_REPEATED:
        first, outcomes = outcomes, outcomes | run_tests(release, tree, again, "0")
        for test in again:
            if outcomes[test][0] == "passed":
                print(f"{release}: passed only when run alone: {test}", *last_lines(first[test]), sep="\n")
    counts = Counter(outcome for outcome, _ in outcomes.values())
    unlisted, stale = compare(outcomes, differences, known)
    print(
        f"{release}: {counts['passed']} passed, {counts['failed'] - len(unlisted)} differ as listed, "
        f"{len(unlisted)} differ unlisted, {counts['private']} need a private name, {counts['skipped']} skipped"
    )
    for test in unlisted:
        print(f"\n____ {release} {test}", *last_lines(outcomes[test]), sep="\n")
    problems = [f"{release}: differs, and is not listed: {test}" for test in unlisted]
    return problems + [f"{release}: is listed, but does not differ: {test}" for test in stale]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.releases.guard", description=__doc__)
    parser.add_argument("paths", nargs="*", default=["tests"], help="only the tests whose ids start like this")
    parser.add_argument("--release", choices=RELEASES, help="only this release")
    parser.add_argument("--workers", default=str(worker_count()), help="the number of processes")
    parser.add_argument("--changed", action="store_true", help="leave out what the present suite has unchanged")
    arguments = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    folder, seen, problems, has_run = Path(tempfile.mkdtemp(prefix="releases-")).resolve(), set(), [], False
    if arguments.changed:
        select(Suite(ROOT), seen)
    releases = [commit[:7] for commit in run("git", "rev-list", "--no-walk", *RELEASES).split()]  # the newest first
    for release in releases[: releases.index(arguments.release or releases[-1]) + 1]:
        started = time.monotonic()
        tree = folder / release
        export(release, tree)
        for distribution in tree.glob("converge-*/src"):
            shutil.rmtree(distribution)
        suite = Suite(tree)
        selected, left_out = select(suite, seen)
        if arguments.release not in (None, release):
            continue
        paths = tuple(arguments.paths)
        tests = [test for test in selected if test.startswith(paths)]
        reasons = Counter(reason for test, reason in left_out.items() if test.startswith(paths))
        has_run = has_run or bool(tests or reasons)
        others = "".join(f", {count} are {reason}" for reason, count in reasons.items())
        print(f"{release}: {len(tests)} test functions and classes to run{others}")
        if tests:
            suite.follow_moves()
            suite.replace_gone_imports(promised_names(release))
            problems += check(release, tree, tests, [*selected, *left_out], arguments.workers)
            print(f"{release}: took {time.monotonic() - started:.0f} s")
    if problems:
        advice = "Fix each difference, or list it in tests/releases/RELEASE/differences.toml."
        sys.exit("\n".join(["", *problems, f"{advice} The tests and their logs are in {folder}."]))
    shutil.rmtree(folder)
    if not has_run:
        parser.error(f"no test starts with {' or '.join(arguments.paths)}")


if __name__ == "__main__":
    main()
