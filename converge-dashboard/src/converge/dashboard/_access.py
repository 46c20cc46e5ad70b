"""Who may do what on the dashboard.

The browser sends the key as `X-Converge-Key`, so that a proxy can use `Authorization` for itself. The key of a
read-only dashboard is derived from the full key. In a folder that cannot be written, each start makes a new key.
"""

from enum import IntEnum

from attrs import frozen
lazy from starlette.datastructures import Headers

from converge.dashboard._schemas import Refused

_MAX_USER_LENGTH = 200


class Rights(IntEnum):
    """What the sender of a request may do. Each level includes those below it."""

    READ = 0
    ACT = 1  # on work that exists: approve, retry, cancel, pause
    SUBMIT = 2  # start new work, which may spend money


@frozen
class Access:
    """Those who have the key have the rights `granted`. If there are `operators`, all others may only read."""

    granted: Rights
    user: str
    user_header: str | None
    operators: frozenset[str] | None

    def rights(self, headers: Headers) -> Rights:
        """Return what the sender of a request may do."""
        return self.granted if self.operators is None or self._name(headers) in self.operators else Rights.READ

    def acting_user(self, headers: Headers, needed: Rights) -> str:
        """Return the name under which an action is recorded. Raises `Refused` unless the sender has these rights."""
        if self.granted is Rights.READ:
            raise Refused(403, "This dashboard is read-only.")
        if (user := self._name(headers)) is None:
            problem = f"An action needs exactly one user name in the header {self.user_header}."
            raise Refused(403, f"{problem} Open the dashboard through the proxy that sets it.")
        if self.rights(headers) is Rights.READ:
            raise Refused(403, f"{user} may only read. To act, ask to be added to the dashboard's --operators.")
        if self.granted < needed:
            raise Refused(
                403, "This dashboard starts no work. For one that does, run: converge dashboard --allow-submit"
            )
        return user

    def _name(self, headers: Headers) -> str | None:
        if self.user_header is None:
            return self.user
        values = headers.getlist(self.user_header)
        user = values[0].encode("latin-1").decode(errors="backslashreplace").strip() if len(values) == 1 else ""
        return user if 0 < len(user) <= _MAX_USER_LENGTH and user.isprintable() else None
