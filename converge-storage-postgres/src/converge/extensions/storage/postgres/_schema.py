"""The tables of a store, and the procedure that makes every write. docs/design/0015 explains both."""

from __future__ import annotations

from typing import TYPE_CHECKING

from psycopg import sql

from converge.core.errors import StoreError

if TYPE_CHECKING:
    from psycopg import Connection

__all__ = ["ANY_VERSION", "MIGRATIONS", "migrate", "statement"]

ANY_VERSION = -1
"""The expected version of an unconditional write."""

_LOCK_CLASS = int.from_bytes(b"cvrg")  # keeps our advisory locks apart from those of other applications

_FORMAT_1 = """
CREATE TABLE {schema}.entries (
    key bytea PRIMARY KEY,  -- UTF-8: sorts by code point in any locale, and may contain NUL
    version bigint NOT NULL UNIQUE,
    value bytea  -- msgpack; NULL for a deletion that the change feed still reports
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX ON {schema}.entries (version) WHERE value IS NULL;

-- Cursors below `floor` have expired.
CREATE TABLE {schema}.meta (format integer PRIMARY KEY, floor bigint NOT NULL);
INSERT INTO {schema}.meta VALUES (0, 0);

-- The last write of each session and its answer, for a client that has lost the answer.
CREATE TABLE {schema}.receipts (
    session bigint PRIMARY KEY, number bigint NOT NULL, versions bigint[] NOT NULL, written_at timestamptz NOT NULL
) WITH (fillfactor = 50);

-- Empty after a crash or a failover, because it is unlogged; out of date after a restart or a restore.
CREATE UNLOGGED TABLE {schema}.continuity AS
    SELECT pg_postmaster_start_time() AS started_at, '{schema}.entries'::regclass::oid AS entries;

CREATE FUNCTION {schema}.apply(
    keys bytea[], vals bytea[], expected bigint[], remembered bigint, session_id bigint, write_number bigint
) RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    table_id CONSTANT oid := '{schema}.entries'::regclass;
    results bigint[];
    is_continuous boolean;
    newest bigint;
    before bigint;
    item record;
BEGIN
    -- Held until the commit, so that versions are in commit order.
    PERFORM pg_advisory_xact_lock({lock_class}, table_id::integer);
    SELECT greatest(floor, (SELECT max(version) FROM {schema}.entries)),
           (SELECT versions FROM {schema}.receipts WHERE session = session_id AND number >= write_number),
           EXISTS (SELECT FROM {schema}.continuity WHERE started_at = pg_postmaster_start_time() AND entries = table_id)
        INTO STRICT newest, results, is_continuous FROM {schema}.meta;
    IF results IS NOT NULL THEN
        RETURN results;
    END IF;

    IF NOT is_continuous THEN
        -- Readers may have seen versions that are lost now. Skip past all of them, and let all cursors expire.
        newest := greatest(newest + 1000000000, (extract(epoch FROM now()) * 1000000)::bigint);
        UPDATE {schema}.meta SET floor = newest;
        DELETE FROM {schema}.continuity;
        INSERT INTO {schema}.continuity VALUES (pg_postmaster_start_time(), table_id);
    ELSE
        SET LOCAL synchronous_commit = off;  -- the next writer need not wait for our flush
    END IF;

    before := newest;
    FOR item IN SELECT * FROM unnest(keys, vals, expected) AS each (key, value, version) LOOP
        IF item.value = '' THEN
            UPDATE {schema}.entries SET version = newest + 1, value = NULL WHERE key = item.key AND value IS NOT NULL;
        ELSIF item.version > 0 THEN
            UPDATE {schema}.entries SET version = newest + 1, value = item.value
                WHERE key = item.key AND version = item.version AND value IS NOT NULL;
        ELSE
            INSERT INTO {schema}.entries AS stored VALUES (item.key, newest + 1, item.value)
                ON CONFLICT (key) DO UPDATE SET version = excluded.version, value = excluded.value
                WHERE item.version = {any_version} OR stored.value IS NULL;
        END IF;
        newest := newest + FOUND::integer;
        results := array_append(results, CASE WHEN FOUND THEN newest END);
    END LOOP;

    UPDATE {schema}.receipts SET number = write_number, versions = results, written_at = now()
        WHERE session = session_id;
    IF NOT FOUND THEN
        INSERT INTO {schema}.receipts VALUES (session_id, write_number, results, now());
    END IF;

    IF newest / 1000 > before / 1000 THEN
        DELETE FROM {schema}.receipts WHERE written_at < now() - interval '1 day';
        WITH gone AS (
            DELETE FROM {schema}.entries WHERE value IS NULL AND version < newest - remembered RETURNING version
        )
        UPDATE {schema}.meta SET floor = (SELECT max(version) FROM gone) WHERE floor < (SELECT max(version) FROM gone);
    END IF;
    RETURN results;
END $$;

-- Three transactions in one round trip. An empty value deletes its key; a result is NULL where nothing was written.
CREATE PROCEDURE {schema}.write(
    keys bytea[], vals bytea[], expected bigint[], remembered bigint, session_id bigint, write_number bigint,
    INOUT results bigint[]
) LANGUAGE plpgsql AS $$
BEGIN
    results := {schema}.apply(keys, vals, expected, remembered, session_id, write_number);
    COMMIT;
    IF 0 < ANY (results) THEN
        -- NOTIFY holds a lock of the whole server until its commit, which must not wait for the disk.
        SET LOCAL synchronous_commit = off;
        NOTIFY {schema};
        COMMIT;
    END IF;
    -- A row lock is logged, so this commit waits until all before it is on the disk. Writers share that flush.
    PERFORM FROM {schema}.receipts WHERE session = session_id FOR KEY SHARE;
END $$;
"""

MIGRATIONS = [_FORMAT_1]
"""Entry n takes a store from format n to n + 1. An entry that was released never changes."""


def statement(text: str, schema: str) -> bytes:
    """`text` with the name of the schema and our constants filled in."""
    names = {"schema": sql.Identifier(schema), "lock_class": _LOCK_CLASS, "any_version": ANY_VERSION}
    return sql.SQL(text).format(**names).as_bytes()


def migrate(connection: Connection, schema: str, place: str) -> None:
    """Create the store, or bring it to the current format, in one transaction. A current one is only read."""
    if _format(connection, schema, place) == len(MIGRATIONS):
        return
    # Taken before the transaction, which must see what the previous holder has created. After an error, the caller
    # closes the connection, which releases it.
    connection.execute("SELECT pg_advisory_lock(%s, 0)", [_LOCK_CLASS])
    with connection.transaction():
        if not connection.execute("SELECT FROM pg_namespace WHERE nspname = %s", [schema]).rowcount:
            connection.execute(statement("CREATE SCHEMA {schema}", schema))  # IF NOT EXISTS needs the privilege too
        for migration in MIGRATIONS[_format(connection, schema, place) :]:
            connection.execute(statement(migration, schema))
            connection.execute(statement("UPDATE {schema}.meta SET format = format + 1", schema))
    connection.execute("SELECT pg_advisory_unlock(%s, 0)", [_LOCK_CLASS])


def _format(connection: Connection, schema: str, place: str) -> int:
    tables = {name for (name,) in connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = %s", [schema])}
    if not tables:
        return 0
    if not {"entries", "meta"} <= tables:
        raise StoreError(f"{place}: the schema {schema} has tables of another application; choose an empty schema")
    ((found,),) = connection.execute(statement("SELECT format FROM {schema}.meta", schema))
    if found > len(MIGRATIONS):
        raise StoreError(
            f"{place}: this store has format {found}, and this version reads up to {len(MIGRATIONS)}; "
            "upgrade converge-storage-postgres"
        )
    return int(found)
