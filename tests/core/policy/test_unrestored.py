import pytest

from converge.policy.admission import UnrestoredAdmission, admits
from converge.policy.governance import UnrestoredGovernance, decide

pytestmark = pytest.mark.quick


@pytest.mark.guarantee("Policies fail closed")
def test_an_admission_policy_that_was_not_restored_denies_and_says_so(caplog: pytest.LogCaptureFixture) -> None:
    policy = UnrestoredAdmission("house rules", "no plugin of this name")
    assert admits(policy, "a", {"pool_id": "p"}) is False
    assert "'house rules' was not restored (no plugin of this name)" in caplog.text


@pytest.mark.guarantee("Policies fail closed")
def test_a_governance_model_that_was_not_restored_decides_nothing_and_says_so(caplog: pytest.LogCaptureFixture) -> None:
    model = UnrestoredGovernance("elders", "no plugin of this name")
    assert decide(model, {"votes": ["x"], "fallback": "y"}).option is None
    assert "'elders' was not restored (no plugin of this name)" in caplog.text
