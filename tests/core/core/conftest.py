from collections.abc import Iterator

import pytest

from converge.core import _wire, identity


@pytest.fixture(params=["cryptography", "pynacl"])
def backend(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Everything of Ed25519 goes through this backend; what the other one made or verified is forgotten."""
    monkeypatch.setattr(identity, "ED25519_BACKEND", request.param)
    forget_signatures()
    yield request.param
    forget_signatures()


def forget_signatures() -> None:
    identity._verifier.cache_clear()
    _wire._is_root_signed.cache_clear()
