"""The coordination layer keeps its guarantees in the simulator, and the simulator notices when it does not."""

import logging
import subprocess
import sys
from pathlib import Path

import pytest

from tests.core.testing.coordination_scenario import failure_with_bug, simulate


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def in_another_process(expression: str, hash_seed: int) -> str:
    code = f"from {simulate.__module__} import *; print({expression}, end='')"
    root, environment = Path(__file__).parents[3], {"PYTHONHASHSEED": str(hash_seed)}
    return subprocess.check_output([sys.executable, "-c", code], cwd=root, env=environment, text=True)


QUICK_SEEDS = (232,)  # a worker claims a task again while its earlier result waits for the store


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in QUICK_SEEDS else pytest.mark.soak) for seed in range(300)]
)
def test_no_fault_breaks_a_guarantee(seed: int) -> None:
    simulate(seed)


@pytest.mark.soak
def test_a_claim_without_its_epoch_check_is_found_and_replayed() -> None:
    seed, failure = next((seed, failure) for seed in range(300) if (failure := failure_with_bug(seed)))
    assert "a stale claim has reported" in failure
    assert f"seed={seed} (digest " in failure
    assert failure_with_bug(seed) == failure
    assert in_another_process(f"failure_with_bug({seed})", hash_seed=1) == failure
    simulate(seed)  # the bug is the only reason


@pytest.mark.soak
@pytest.mark.parametrize("seeds", [range(1), range(1, 13)], ids=str)
def test_a_seed_is_the_same_run_in_another_process(seeds: range) -> None:
    digests = [simulate(seed).digest for seed in seeds]
    assert len(set(digests)) == len(seeds)
    assert in_another_process(f"[simulate(seed).digest for seed in {seeds}]", hash_seed=2) == str(digests)
