"""The change feed. Its bounds and its rows come from one statement, and so from one snapshot."""

from __future__ import annotations

import time
from functools import cache, partial
from typing import TYPE_CHECKING

from converge.core.plain import MAX_INT
from converge.core.store import check_cursor
from converge.extensions.storage.postgres._schema import FAMILY_BYTES, LANES_FORMAT, MARKS_FORMAT

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from converge.extensions.storage.postgres._connection import Row
    from converge.extensions.storage.postgres._server import Server

__all__ = ["newest_version", "read_feed"]

_HIGHEST = "(SELECT max(version) FROM {schema}.entries)"
_MARKED = "(SELECT max(version) FROM {schema}.marks)"
# A crash may have lost the last marks, and no writer is under way until one has noted that. A standby cannot tell.
_MARKED_OR_RESTARTED = f"""CASE WHEN EXISTS (
        SELECT FROM {{schema}}.uptime
        WHERE started_at = pg_postmaster_start_time() AND entries = '{{schema}}.entries'::regclass
    ) THEN {_MARKED} ELSE greatest({_MARKED}, {_HIGHEST}) END"""
_BOUNDS = "SELECT floor, greatest(floor, {end}) AS newest, format FROM {{schema}}.meta"
_PAUSES_SEC = (0.0, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064)  # a writer that has died leaves no mark
# Only one index fits each of these, whatever the statistics say. $1 is the cursor, and $2 the prefix.
_BY_KEY = "key >= $2 AND key < $2 || decode('ff', 'hex')"
_BY_VERSION = "position($2 IN key) = 1 AND version > $1 ORDER BY version"
_BY_FAMILY = """position($2 IN key) = 1 AND substr(key, 1, 4) = substr($2, 1, 4) AND version + 0 > $1
    ORDER BY version + 0"""


def newest_version(server: Server) -> int:
    """Return the cursor of this moment."""
    rows = _read(server, lambda bounds: bounds, ())
    return int(rows[0][1]) if rows else 0


def read_feed(server: Server, columns: str, cursor: int, prefix: bytes, limit: int = MAX_INT) -> tuple[int, list[Row]]:
    """Return the newest version, and the version, key and `columns` of the oldest changes after `cursor`, in order."""
    if not check_cursor(cursor, 0, MAX_INT) and limit == MAX_INT:
        search = _BY_KEY
    elif len(prefix) >= FAMILY_BYTES and server.format >= LANES_FORMAT:
        search = _BY_FAMILY
    else:
        search = _BY_VERSION
    query, values = partial(_query, columns, search), (cursor, prefix, limit)
    newest, rows = _changes(_read(server, query, values), cursor)
    if not rows or (highest := rows[-1][0]) <= newest:
        return newest, rows
    # A lower version may still commit. Leaving these rows out could hide an earlier write of their keys, so wait.
    for pause in _PAUSES_SEC:
        time.sleep(pause)
        newest, later = _changes(_read(server, query, values), cursor)
        if newest >= highest:
            break
    newest = min(newest, highest)
    latest = {row[1]: row for row in sorted(rows + later) if row[0] <= newest}
    return newest, sorted(latest.values())[:limit]


def _changes(rows: list[Row], cursor: int) -> tuple[int, list[Row]]:
    floor, newest = rows[0][:2] if rows else (0, 0)
    check_cursor(cursor, floor, newest)
    return newest, sorted([row[3:] for row in rows if row[3] is not None])


def _read(server: Server, query: Callable[[str], str], values: Sequence[bytes | int]) -> list[Row]:
    """Return the rows of a `query` of the bounds. If another process has migrated the store meanwhile, read again."""
    has_marks = server.format >= MARKS_FORMAT
    end = _HIGHEST if not has_marks else _MARKED if server.is_read_only else _MARKED_OR_RESTARTED
    rows = server.read(query(_BOUNDS.format(end=end)), values)
    if rows and not has_marks and rows[0][2] >= MARKS_FORMAT and server.has_format(MARKS_FORMAT):
        return _read(server, query, values)
    return rows


@cache
def _query(columns: str, search: str, bounds: str) -> str:
    return f"""SELECT * FROM ({bounds} OFFSET 0) AS bounds LEFT JOIN LATERAL (
        SELECT version, key, {columns} FROM {{schema}}.entries
        WHERE ($1::bigint = 0 OR floor <= $1) AND ($1 > 0 OR value IS NOT NULL) AND {search} LIMIT $3
    ) AS changes ON true"""  # noqa: S608  # constants
