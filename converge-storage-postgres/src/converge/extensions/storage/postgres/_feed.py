"""The change feed. Its bounds and its rows come from one statement, and so from one snapshot."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from converge.core.plain import MAX_INT
from converge.core.store import check_cursor
from converge.extensions.storage.postgres._schema import FAMILY_BYTES, LANES_FORMAT

if TYPE_CHECKING:
    from converge.extensions.storage.postgres._connection import Row
    from converge.extensions.storage.postgres._server import Server

__all__ = ["newest_version", "read_feed"]

_BOUNDS = "SELECT floor, greatest(floor, (SELECT max(version) FROM {schema}.entries)) AS newest FROM {schema}.meta"
# Only one index fits each of these, whatever the statistics say. $1 is the cursor, and $2 the prefix.
_BY_KEY = "key >= $2 AND key < $2 || decode('ff', 'hex')"
_BY_VERSION = "position($2 IN key) = 1 AND version > $1 ORDER BY version"
_BY_FAMILY = """position($2 IN key) = 1 AND substr(key, 1, 4) = substr($2, 1, 4) AND version + 0 > $1
    ORDER BY version + 0"""


def newest_version(server: Server) -> int:
    """Return the cursor of this moment."""
    rows = server.read(_BOUNDS)
    return int(rows[0][1]) if rows else 0


def read_feed(server: Server, columns: str, cursor: int, prefix: bytes, limit: int = MAX_INT) -> tuple[int, list[Row]]:
    """Return the newest version, and the version, key and `columns` of the oldest changes after `cursor`, in order."""
    if not check_cursor(cursor, 0, MAX_INT) and limit == MAX_INT:
        search = _BY_KEY
    elif len(prefix) >= FAMILY_BYTES and server.format >= LANES_FORMAT:
        search = _BY_FAMILY
    else:
        search = _BY_VERSION
    rows = server.read(_query(columns, search), (cursor, prefix, limit))
    floor, newest = rows[0][:2] if rows else (0, 0)
    check_cursor(cursor, floor, newest)
    return newest, sorted(row[2:] for row in rows if row[2] is not None)


@cache
def _query(columns: str, search: str) -> str:
    return f"""SELECT * FROM ({_BOUNDS}) AS bounds LEFT JOIN LATERAL (
        SELECT version, key, {columns} FROM {{schema}}.entries
        WHERE ($1::bigint = 0 OR floor <= $1) AND ($1 > 0 OR value IS NOT NULL) AND {search} LIMIT $3
    ) AS changes ON true"""  # noqa: S608  # constants
