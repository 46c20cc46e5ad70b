"""A user's id belongs to one tenant. Chats and facts are stored by the id alone, so two tenants would share them.

`user-tenant:<digest of the user>` has the digest of the first tenant under which the id was seen. Only the erasure of
the user deletes it. No process remembers it: after an erasure, the id may at once belong to another tenant.

All functions block on the store.
"""

import time
from datetime import date
from typing import Final, TypedDict

from converge.coordination._usage.reader import read_usage
from converge.coordination._usage.records import USERS
from converge.core._lineage import digest
from converge.core._store.key_search import KeyPages
from converge.core._store.task_layout import FIND, user_lane
from converge.core._store.updates import read_some
from converge.core.errors import ForeignRecord
from converge.core.store import update
from converge.core.task import TaskState
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore

USER_TENANT: Final = "user-tenant:"
# An end user may read this, so it names no tenant.
_REFUSAL: Final = (
    'the id of this user is in use under another tenant; put the tenant in front of each id, as in f"{tenant}/{name}". '
    "If an id means the same person under every tenant, write App(global_user_ids=True), or set it in [run]"
)
_TASKS_SEARCHED: Final = 100  # of one user


class UserTenant(TypedDict):
    """The record under `user-tenant:`."""

    tenant: str
    """A digest, since the tenant of a single person may have her name."""


def tenant_key(user: str) -> str:
    """Return the key of the record that says to which tenant `user` belongs."""
    return USER_TENANT + digest(user)


def claim_user_id(tasks: TaskStore, user: str, tenant: str, stored: Plain = None) -> str | None:
    """Let the id `user` belong to `tenant`, unless it is another's. Return the refusal in that case, and else None.

    `stored` is the value of `tenant_key`, if the caller has just read it.
    """
    if tasks.has_global_user_ids:
        return None
    key = tenant_key(user)

    def claim_if_free(present: Plain) -> Plain:
        is_free = present is None and _earlier_tenants(tasks, user) <= {tenant}
        return {"tenant": digest(tenant)} if is_free else present

    # `update` writes by compare-and-set, so two processes that race for a new id agree.
    match update(tasks.store, key, claim_if_free) if stored is None else stored:
        case None:
            return _REFUSAL
        case {"tenant": str(owner)}:
            return None if owner == digest(tenant) else _REFUSAL
    raise ForeignRecord(key, "it names no tenant (see `converge store check --repair`)")


def _earlier_tenants(tasks: TaskStore, user: str) -> set[str]:
    """Return the tenants under which an id without a record has been used, as before there were such records.

    If there are several, the id's chats are mixed, and none of those tenants may have them. The id is then refused
    under all of them, until it is erased or `global_user_ids` is set.
    """
    if billed := _billed_tenants(tasks.store, user):
        return billed[user]
    # A task that asks no model is on no bill, but may have stored facts. A refused task never completes.
    links = tasks.store.lanes(FIND).read([user_lane(user)], _TASKS_SEARCHED)
    found = read_some(tasks.store, [link.key for link in links]) if links else ()
    task_ids = [link["task"] for _, link, _ in found if isinstance(link, dict)]
    completed = [task for task, _ in tasks.read_each(task_ids) if task.state == TaskState.COMPLETED.value]
    return {task.named_tenant for task in completed if task.user == user and task.named_tenant is not None}


def find_shared_ids(store: VersionedStore) -> dict[str, list[str]]:
    """Return the ids that belong to no tenant yet, and that the ledger has under several, each with those tenants."""
    shared = {user: sorted(tenants) for user, tenants in _billed_tenants(store).items() if len(tenants) > 1}
    claimed = store.versions_of([*map(tenant_key, shared)])
    return {user: tenants for user, tenants in shared.items() if tenant_key(user) not in claimed}


def _billed_tenants(store: VersionedStore, user: str | None = None) -> dict[str, set[str]]:
    """Return the tenants under which the ledger has each user, or only `user`."""
    # Each month costs a listing, so begin with that of the ledger's first key.
    first_keys = KeyPages(store, USERS).read(1)
    if not first_keys:
        return {}
    first_month, _, _ = first_keys[0].removeprefix(USERS).partition(":")
    since = date.fromisoformat(f"{first_month}-01")

    tenants: dict[str, set[str]] = {}
    for row in read_usage(store, time.time(), ["user", "tenant"], since, None, {"user": user}):
        if row["user"] is not None and row["tenant"] is not None:
            tenants.setdefault(row["user"], set()).add(row["tenant"])
    return tenants
