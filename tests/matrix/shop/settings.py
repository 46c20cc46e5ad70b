"""How the shop's functions and agents are set up for one batch of cells."""

import json
import os

from attrs import asdict, frozen

USER = "ann"
MODEL = "gpt-4o-mini"
CONCURRENCY = 40  # so that no held cell keeps another from starting


@frozen(kw_only=True)
class Settings:
    cells: tuple = ()
    mcp_url: str = ""
    retries: int = 0
    """Of each caller, like `timeout`, `model_requests` and `may`."""
    timeout: float | None = None
    model_requests: int = 40
    may: dict | None = None
    needs_approval: bool = False
    """For the payment of order B."""

    @classmethod
    def from_environment(cls):
        return cls(**json.loads(os.environ["MATRIX_SETTINGS"]))

    def as_environment(self):
        return {"MATRIX_SETTINGS": json.dumps(asdict(self))}

    @property
    def tries(self):
        return {"retries": self.retries, "timeout": self.timeout}

    @property
    def budget(self):
        return {"requests": self.model_requests}

    @property
    def grant(self):
        return {"user": USER} if self.may is None else {"user": USER, "may": self.may}
