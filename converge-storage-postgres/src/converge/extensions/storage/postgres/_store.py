"""`PostgresStore`: the store that several machines share."""
# Store and VersionedStore document the methods.

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, ClassVar

from attrs import field, frozen, validators

from converge.core.errors import StoreCorruption, VersionConflict
from converge.core.plain import MAX_INT, Plain, pack, unpack
from converge.core.store import DELETED, Change, VersionedStore, Write, check_cursor, check_key
from converge.extensions.storage.postgres._address import parse
from converge.extensions.storage.postgres._schema import ANY_VERSION, statement
from converge.extensions.storage.postgres._server import Server
from converge.plugins import Secret

if TYPE_CHECKING:
    import builtins
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from typing import Any

    from converge.core.errors import StoreError
    from converge.core.store import Notices

__all__ = ["PostgresOptions", "PostgresStore"]

_TIMEOUT_SEC, _MAX_TIMEOUT_SEC = 15.0, 3600.0  # far less than the day for which the server keeps receipts
_KEYS_AT_ONCE = 2_000
# The bounds of the feed and its rows come from one statement, and so from one snapshot.
_FEED = "SELECT floor, greatest(floor, (SELECT max(version) FROM {schema}.entries)) AS newest FROM {schema}.meta"
_STATEMENTS = {
    "get": "SELECT key, value, version FROM {schema}.entries WHERE key = ANY(%b) AND value IS NOT NULL",
    "versions": "SELECT key, version FROM {schema}.entries WHERE key = ANY(%b) AND value IS NOT NULL",
    "list": "SELECT key FROM {schema}.entries WHERE key >= %b AND key < %b AND value IS NOT NULL ORDER BY key",
    "bounds": _FEED,
    "present": f"""SELECT floor, newest, key, value, version FROM ({_FEED}) AS feed
        LEFT JOIN {{schema}}.entries ON key >= %b AND key < %b AND value IS NOT NULL""",  # noqa: S608  # constants
    # The prefix is no range here, so that the planner takes the index of versions.
    "since": f"""SELECT floor, newest, key, value, version FROM ({_FEED}) AS feed
        LEFT JOIN {{schema}}.entries
        ON version > %b::bigint AND floor <= %b::bigint AND position(%b IN key) = 1""",  # noqa: S608  # constants
    "write": "CALL {schema}.write(%b, %b, %b::bigint[], %b, %b, %b, NULL)",
    "size": "SELECT pg_total_relation_size('{schema}.entries')",
    "vacuum": "VACUUM {schema}.entries",
}


@frozen
class PostgresOptions:
    """The options of a PostgreSQL store in a config table; see `PostgresStore`."""

    url: str | Secret = field(default="", repr=False)
    password: Secret | None = None
    schema: str | None = None
    timeout_sec: float = field(default=_TIMEOUT_SEC, validator=[validators.gt(0), validators.le(_MAX_TIMEOUT_SEC)])

    def __attrs_post_init__(self) -> None:
        parse(_revealed(self.url), None, self.schema)


class PostgresStore(VersionedStore):
    """A versioned store in one schema of a PostgreSQL database; the schema is created if it is missing.

    `url` is a libpq URL or connection string. What it leaves out comes from libpq's environment variables and files,
    such as PGPASSWORD and ~/.pgpass. A server on another machine must have a valid certificate, unless `sslmode` says
    otherwise. `schema` is "converge" by default, and can also be given as `?schema=NAME` in the URL.

    Any number of threads, processes and machines may use it at once. Each call is one round trip. A write that returned
    is on the server's disk. A `changes` cursor is valid for `remembered_writes` writes, or until the server restarts.

    A call that loses its connection reconnects and is repeated for `timeout_sec` seconds, and a write takes effect only
    once. After that it raises `StoreUnavailable`, or `OutcomeUnknown` for a write that may have arrived. Opening is not
    repeated. Other errors are `ValueError` for an invalid option, `StoreCorruption` for a value that is not msgpack,
    and `StoreError` for what the server refuses, after `close()`, and in a forked child.
    """

    blocking = True
    shared = True
    networked = True
    converge_options: ClassVar[type[PostgresOptions]] = PostgresOptions
    remembered_writes: ClassVar[int] = 50_000

    def __init__(
        self,
        url: str | Secret = "",
        password: str | Secret | None = None,
        schema: str | None = None,
        timeout_sec: float = _TIMEOUT_SEC,
    ) -> None:
        if not 0 < timeout_sec <= _MAX_TIMEOUT_SEC:
            raise ValueError(f"timeout_sec must be above 0 and at most {_MAX_TIMEOUT_SEC:g}, not {timeout_sec!r}")
        self._address = parse(_revealed(url), None if password is None else _revealed(password), schema)
        self._sql = {name: statement(text, self._address.schema) for name, text in _STATEMENTS.items()}
        self._server = Server(self._address, timeout_sec)
        self._close = weakref.finalize(self, self._server.close)

    def __repr__(self) -> str:
        return f"PostgresStore('{self._address}')"

    # -- reading

    def get(self, key: str) -> Plain:
        found = self.get_versioned(key)
        return None if found is None else found[0]

    def get_versioned(self, key: str) -> tuple[Plain, int] | None:
        return self.get_many([key]).get(key)

    def get_many(self, keys: Iterable[str]) -> dict[str, tuple[Plain, int]]:
        return {key.decode(): (self._value(key, packed), version) for key, packed, version in self._rows("get", keys)}

    def versions_of(self, keys: Iterable[str]) -> dict[str, int]:
        return {key.decode(): version for key, version in self._rows("versions", keys)}

    def list(self, prefix: str = "") -> builtins.list[str]:
        return [key.decode() for (key,) in self._server.execute(self._sql["list"], _range(prefix))]

    def changes(self, cursor: int | None = None, prefix: str = "") -> tuple[int, builtins.list[Change]]:
        if cursor is None:
            return self._server.execute(self._sql["bounds"])[0][1], []
        start, end = _range(prefix)
        if check_cursor(cursor, 0, MAX_INT):
            rows = self._server.execute(self._sql["since"], (cursor, cursor, start))
        else:
            rows = self._server.execute(self._sql["present"], (start, end))
        floor, newest = rows[0][:2]
        check_cursor(cursor, floor, newest)
        found = [
            Change(key.decode(), DELETED if packed is None else self._value(key, packed), version)
            for _, _, key, packed, version in rows
            if key is not None
        ]
        return newest, sorted(found, key=lambda change: change.version)

    @property
    def reconnects(self) -> int:
        return self._server.reconnects

    def notices(self) -> Notices:
        return self._server.notices()

    def _rows(self, query: str, keys: Iterable[str]) -> Iterator[tuple[Any, ...]]:
        encoded = [check_key(key).encode() for key in keys]
        for start in range(0, len(encoded), _KEYS_AT_ONCE):
            yield from self._server.execute(self._sql[query], [encoded[start : start + _KEYS_AT_ONCE]])

    def _value(self, key: bytes, packed: bytes) -> Plain:
        try:
            value: Plain = unpack(packed)
        except ValueError as error:
            raise StoreCorruption(key.decode(), str(self._address), str(error)) from error
        return value

    # -- writing

    def put(self, key: str, value: Plain) -> None:
        self._write([(key, pack(value), ANY_VERSION)])

    def put_many(self, items: Mapping[str, Plain]) -> None:
        self._write([(key, pack(value), ANY_VERSION) for key, value in items.items()])

    def put_if_absent(self, key: str, value: Plain) -> bool:
        return self._write([(key, pack(value), 0)]) != [None]

    def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
        (version,) = self.compare_and_set_many([Write(key, value, expected)])
        if version is None:
            raise VersionConflict(key, expected, None)
        return version

    def compare_and_set_many(self, writes: Iterable[Write]) -> builtins.list[int | None]:
        return self._write(  # no key has the version MAX_INT
            [(key, pack(value), expected if 0 <= expected < MAX_INT else MAX_INT) for key, value, expected in writes]
        )

    def delete(self, key: str) -> None:
        self.delete_many([key])

    def delete_many(self, keys: Iterable[str]) -> None:
        self._write([(key, b"", ANY_VERSION) for key in keys])

    def _write(self, writes: Sequence[tuple[str, bytes, int]]) -> builtins.list[int | None]:
        if not writes:
            self._server.require_usable()
            return []
        keys, values, expected = zip(*writes, strict=True)
        arguments = [check_key(key).encode() for key in keys], [*values], [*expected], self.remembered_writes
        ((versions,),) = self._server.execute(self._sql["write"], arguments, writes=True)
        return [*versions]

    # -- maintenance

    def check(self) -> Iterator[StoreError]:
        for key, packed, _ in self._rows("get", self.list()):
            try:
                self._value(key, packed)
            except StoreCorruption as error:
                yield error

    def compact(self) -> int:
        """Run VACUUM, which blocks nobody; the bytes returned. Most of the space is kept for later writes."""
        ((before,),) = self._server.execute(self._sql["size"])
        self._server.maintain(self._sql["vacuum"])
        ((after,),) = self._server.execute(self._sql["size"])
        return max(0, int(before - after))

    def close(self) -> None:
        self._close()


def _revealed(text: str | Secret) -> str:
    return text.reveal() if isinstance(text, Secret) else text


def _range(prefix: str) -> tuple[bytes, bytes]:
    """The bounds of the keys that start with `prefix`; UTF-8 never has the byte 0xFF."""
    start = prefix.encode(errors="surrogatepass")
    return start, start + b"\xff"
