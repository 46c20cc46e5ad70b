"""`Rights`: the public view of a chain of grants."""

from converge.core._grants.chain import Grants


class Rights:
    """What the grants of a task let a model choose, from `Task.rights` or `current_call().rights`.

    It is false if the task has no grant. Use it to leave tools out of a request: it enforces nothing by itself.
    """

    def __init__(self, stored_grants: object) -> None:
        self._all = Grants.of(stored_grants)

    def __bool__(self) -> bool:
        return bool(self._all.chain)

    @property
    def user(self) -> str | None:
        """The user for whom the task works, if a grant names one."""
        return self._all.user

    @property
    def has_may(self) -> bool:
        """Whether a model can use only what `may` lists."""
        return self._all.has_may

    def lists(self, name: str) -> bool:
        """Return whether a model may choose the tool or agent `name`. Without `may`, it may choose any."""
        return self._all.lists(name)

    def limits(self, name: str) -> bool:
        """Return whether a grant limits the arguments of `name`."""
        return self._all.limits(name)
