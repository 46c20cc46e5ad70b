"""The present texts of the routines `apply_writes` and `publish`, which replace those of the migration to format 3.

`apply_writes` updates a batch of known versions in one statement, and locks no row beforehand. That saves the server
almost a fifth of its time for such a batch (benchmarks/batches.py). If a row has changed or is busy, the batch is
undone and takes the way of format 3. A batch of new keys is inserted without a search for them, which saves a fifth
too (the bulk submits of benchmarks/race.py).

`publish` notifies nobody of a write whose payload is `SILENT`.

The old and the new texts take, store and return the same. So the format keeps its number, and processes of older
releases call whichever texts are there.
"""

from converge.extensions.storage.postgres._format_3 import ADD_TO_TALLY
from converge.extensions.storage.postgres._schema import statement
lazy from converge.extensions.storage.postgres._address import Address
lazy from converge.extensions.storage.postgres._connection import PostgresConnection

_REVISION = 2
"""Raise it with each change of `_APPLY_WRITES` or `_PUBLISH`. A process replaces only a lower revision."""

SILENT = b"-"
"""The payload of a write that nobody waits for. The `publish` of format 3 sends it, and listeners ignore it."""

_APPLY_WRITES = """
-- An empty value deletes its key, and an empty lane or tag is none. A result is NULL where nothing was written.
-- `ends` divides the arrays into runs in which no key occurs twice.
CREATE OR REPLACE FUNCTION {schema}.apply_writes(
    keys bytea[], vals bytea[], expected bigint[], lanes bytea[], ranks bigint[], tags bytea[], ends bigint[],
    session_id bigint, write_number bigint, OUT results bigint[], OUT ticket bigint, OUT newest bigint
) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
-- revision {revision}
DECLARE
    table_id CONSTANT oid := 'entries'::regclass;
    queue CONSTANT integer := table_id::integer # {lock_class};
    ignored text := pg_advisory_xact_lock(session_id);  -- a repeat waits for the write that it repeats
    is_continuous boolean;
    is_serial boolean;
    tries_one_statement boolean;
    assumes_new_keys boolean;
    is_written boolean := false;
    usual_lock_timeout text;
    mark record;
    stored record;
    addresses tid[];
    old_tags bytea[];
    places bigint[];
    accepted bigint;
    before bigint;
    low integer;
    high integer;
BEGIN
    SELECT (SELECT versions FROM receipts WHERE session = session_id AND number >= write_number), serial_until > now(),
           EXISTS (SELECT FROM uptime WHERE started_at = pg_postmaster_start_time() AND entries = table_id)
        INTO STRICT results, is_serial, is_continuous FROM meta;
    IF NOT is_continuous THEN
        PERFORM begin_again(table_id);
    ELSIF is_serial THEN
        ignored := pg_advisory_xact_lock({lock_class}, table_id::integer);
    END IF;
    -- While a replica is down nobody ends, and a backend that waits for it cannot time out. So none joins those.
    SELECT marks.ticket, written_at INTO STRICT mark FROM marks ORDER BY version DESC LIMIT 1;
    IF mark.written_at < now() - interval '1 second' THEN
        PERFORM await_writers(queue, mark.ticket + 1, last_value) FROM tickets WHERE is_called;
    END IF;

    IF results IS NOT NULL THEN  -- a repeat, which has to wait for the replica and to be published like the write
        UPDATE receipts SET written_at = now() WHERE session = session_id;
        SELECT * INTO ticket, newest FROM draw(queue, 1);
        RETURN;
    END IF;

    -- The batch is large enough to gain, has no key twice, and only replaces or deletes known versions.
    tries_one_statement := cardinality(keys) >= 16 AND cardinality(ends) = 1 AND 0 < ALL (expected);
    IF tries_one_statement THEN
        -- An attempt that is undone costs almost a whole write. So a session that has met contention pauses them.
        tries_one_statement := NOT EXISTS (
            SELECT FROM receipts WHERE session = ~session_id AND written_at > now() - interval '10 s'
        );
    END IF;

    IF tries_one_statement THEN BEGIN
        SELECT * INTO ticket, newest FROM draw(queue, cardinality(keys));
        before := newest - cardinality(keys);
        -- Later writers wait for this ticket, so it must not wait long for a row. The limit also applies while another
        -- writer extends the table, which takes some milliseconds on a busy server.
        usual_lock_timeout := current_setting('lock_timeout');
        ignored := set_config('lock_timeout', '50ms', true);
        -- `|| ''` and `- 0` keep the planner from the other indexes. The version and the tag are compared again,
        -- because another writer can commit between the search for a row and its update.
        WITH updated AS (
            UPDATE entries SET version = before + n, value = nullif(item.value, ''), lane = nullif(item.lane, ''),
                rank = item.rank, tag = nullif(item.tag, '')
            FROM unnest(keys, vals, expected, lanes, ranks, tags)
                WITH ORDINALITY AS item (key, value, wanted, lane, rank, tag, n), LATERAL (
                    SELECT ctid AS address, tag AS old_tag FROM entries
                    WHERE version = wanted AND key || '' = item.key AND value IS NOT NULL LIMIT 1
                ) AS present
            WHERE entries.ctid = address AND entries.version - 0 = wanted AND entries.tag IS NOT DISTINCT FROM old_tag
            RETURNING old_tag, entries.tag
        ), moved AS (
            SELECT old_tag, tag, count(*) FROM updated GROUP BY old_tag, tag
        ), counted AS (
            INSERT INTO tally
            SELECT session_id, side.tag, sum(change), sum(greatest(change, 0)), now(), sha256(side.tag)
            FROM moved, LATERAL (VALUES (old_tag, -count), (moved.tag, count)) AS side (tag, change)
            WHERE old_tag IS DISTINCT FROM moved.tag AND side.tag IS NOT NULL
            GROUP BY side.tag {add_to_tally}
        )
        SELECT sum(count) INTO accepted FROM moved;
        ignored := set_config('lock_timeout', usual_lock_timeout, true);
        IF accepted IS DISTINCT FROM cardinality(keys) THEN  -- a row has changed
            RAISE serialization_failure;
        END IF;
        results := ARRAY(SELECT generate_series(before + 1, newest));
        is_written := true;
    EXCEPTION WHEN lock_not_available OR deadlock_detected OR serialization_failure THEN
        -- The server has undone the block, with its ticket and its timeout. No session has a negative id, so this
        -- row is nobody's receipt. `publish` deletes it with the old receipts.
        INSERT INTO receipts VALUES (~session_id, 0, ARRAY[]::bigint[], now())
            ON CONFLICT (session) DO UPDATE SET written_at = now();
    END; END IF;

    -- A large batch that only creates keys, such as new tasks, does not look for them first. The primary key refuses
    -- the round if one exists.
    assumes_new_keys := cardinality(keys) >= 16 AND cardinality(ends) = 1 AND 0 = ALL (expected) AND '' <> ALL (vals);

    WHILE NOT is_written LOOP BEGIN
        results := NULL;
        ticket := NULL;
        -- Starting the two statements for a batch costs more than all of this: see benchmarks/race.py.
        IF cardinality(keys) = 1 THEN
            SELECT ctid, tag, CASE WHEN value IS NOT NULL THEN version END AS present INTO stored FROM entries
                WHERE key = keys[1] AND (expected[1] <= 0 OR version - 0 = expected[1]) FOR UPDATE;
            IF expected[1] IN ({any_version}, coalesce(stored.present, 0))
                AND (vals[1] <> '' OR stored.present IS NOT NULL)
            THEN
                mark := draw(queue, 1);
                ticket := mark.ticket;
                newest := mark.newest;
                IF stored.ctid IS NULL THEN
                    INSERT INTO entries
                        VALUES (keys[1], newest, vals[1], nullif(lanes[1], ''), ranks[1], nullif(tags[1], ''));
                ELSE
                    UPDATE entries SET version = newest, value = nullif(vals[1], ''), lane = nullif(lanes[1], ''),
                        rank = ranks[1], tag = nullif(tags[1], '') WHERE ctid = stored.ctid;
                END IF;
                IF stored.tag IS DISTINCT FROM nullif(tags[1], '') THEN
                    ignored := count_tag(session_id, stored.tag, -1);
                    ignored := count_tag(session_id, nullif(tags[1], ''), 1);
                END IF;
            END IF;
            results := ARRAY[CASE WHEN ticket IS NOT NULL THEN newest END];
            EXIT;
        END IF;

        -- Rows are locked in one order, and before the ticket is drawn: later tickets never wait for a row.
        IF cardinality(ends) > 1 THEN
            PERFORM FROM entries WHERE key = ANY (keys) ORDER BY key FOR UPDATE;
        END IF;
        low := 1;
        FOREACH high IN ARRAY ends LOOP
            IF assumes_new_keys THEN
                accepted := high;
                places := ARRAY(SELECT generate_series(1, accepted));
            ELSE
                SELECT array_agg(address ORDER BY n), array_agg(place ORDER BY n), array_agg(tag ORDER BY n),
                    count(place)
                INTO addresses, places, old_tags, accepted FROM (
                    SELECT n, address, tag, CASE WHEN is_accepted
                        THEN count(*) FILTER (WHERE is_accepted) OVER (ORDER BY n ROWS UNBOUNDED PRECEDING) END AS place
                    FROM (
                        SELECT key, value = '' AS deletes, wanted, n
                        FROM unnest(keys[low:high], vals[low:high], expected[low:high])
                            WITH ORDINALITY AS item (key, value, wanted, n) ORDER BY key
                    ) AS item LEFT JOIN LATERAL (
                        SELECT ctid AS address, tag, CASE WHEN value IS NOT NULL THEN version END AS present
                        FROM entries WHERE key = item.key AND (wanted <= 0 OR version - 0 = wanted) LIMIT 1 FOR UPDATE
                    ) AS locked ON true, LATERAL (
                        SELECT wanted IN ({any_version}, coalesce(present, 0)) AND (NOT deletes OR present IS NOT NULL)
                    ) AS verdict (is_accepted)
                ) AS decided;
            END IF;
            IF ticket IS NOT NULL THEN  -- since an earlier run, a writer with later versions may have created a key
                IF (SELECT max(version - 0) FROM entries WHERE key = ANY (keys[low:high])) > newest THEN
                    RAISE serialization_failure;
                END IF;
            ELSIF accepted > 0 THEN
                SELECT * INTO ticket, newest FROM draw(queue, accepted + cardinality(keys) - high);
                before := newest - (accepted + cardinality(keys) - high);
            END IF;
            WITH items AS (
                SELECT key, nullif(value, '') AS value, nullif(lane, '') AS lane, rank, nullif(tag, '') AS tag, old_tag,
                    address, before + place AS version
                FROM (  -- in a FROM clause, `unnest` would first copy each array into a table
                    SELECT unnest(keys[low:high]), unnest(vals[low:high]), unnest(lanes[low:high]),
                        unnest(ranks[low:high]), unnest(tags[low:high]), unnest(old_tags), unnest(addresses),
                        unnest(places)
                ) AS item (key, value, lane, rank, tag, old_tag, address, place)
            ), updated AS (
                UPDATE entries SET version = items.version, value = items.value, lane = items.lane, rank = items.rank,
                    tag = items.tag
                FROM items WHERE entries.ctid = address AND items.version IS NOT NULL
            ), inserted AS (
                INSERT INTO entries
                SELECT key, version, value, lane, rank, tag FROM items WHERE address IS NULL AND version IS NOT NULL
                ORDER BY key
            ), counted AS (
                INSERT INTO tally
                SELECT session_id, side.tag, sum(change), sum(greatest(change, 0)), now(), sha256(side.tag)
                FROM items, LATERAL (VALUES (old_tag, -1), (items.tag, 1)) AS side (tag, change)
                WHERE version IS NOT NULL AND old_tag IS DISTINCT FROM items.tag AND side.tag IS NOT NULL
                GROUP BY side.tag {add_to_tally}
            )
            SELECT results || array_agg(version) INTO results FROM items;
            before := before + accepted;
            low := high + 1;
        END LOOP;
        EXIT;
    EXCEPTION WHEN unique_violation OR deadlock_detected OR serialization_failure THEN
        -- One of the keys exists, perhaps because another writer has just created it. The next round finds it.
        assumes_new_keys := false;
        IF SQLSTATE = '23505' AND SQLERRM NOT LIKE '%entries_pkey%' THEN  -- another index would refuse every round
            RAISE;
        END IF;
    END; END LOOP;

    UPDATE receipts SET number = write_number, versions = results, written_at = now() WHERE session = session_id;
    IF NOT FOUND THEN
        INSERT INTO receipts VALUES (session_id, write_number, results, now());
    END IF;
END $$;
"""

_PUBLISH = """
-- Move the end of the feed past a write that is committed, and tell the listeners.
CREATE OR REPLACE FUNCTION {schema}.publish(
    name text, keys bytea[], payload text, own_ticket bigint, newest bigint, remembered bigint
) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    queue CONSTANT integer := 'entries'::regclass::oid::integer # {lock_class};
    mark record;
    ignored text;
BEGIN
    SELECT version, ticket INTO STRICT mark FROM marks ORDER BY version DESC LIMIT 1;
    IF mark.ticket + 1 < own_ticket THEN
        PERFORM await_writers(queue, mark.ticket + 1, own_ticket - 1);
    END IF;
    INSERT INTO marks VALUES (newest, own_ticket, clock_timestamp());
    IF payload <> '{silent}' THEN
        ignored := pg_notify(name, payload);
        IF EXISTS (SELECT FROM resting) THEN
            PERFORM wake_teams(payload);
            PERFORM pg_notify(
                'cvrg' || left(encode(sha256(convert_to(name || ',' || family, 'UTF8')), 'hex'), 32), payload
            ) FROM (SELECT DISTINCT encode(substr(key, 1, 4), 'hex') FROM unnest(keys) AS key) AS families (family);
        END IF;
    END IF;
    IF newest / 1000 > mark.version / 1000 AND pg_try_advisory_xact_lock(queue, -2) THEN
        DELETE FROM marks WHERE version < mark.version;
        PERFORM fold_tally();
        DELETE FROM receipts WHERE session IN (
            SELECT session FROM receipts WHERE written_at < now() - interval '1 day' FOR UPDATE SKIP LOCKED
        );
        WITH gone AS (
            DELETE FROM entries WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM entries WHERE value IS NULL AND -version > remembered - newest FOR UPDATE SKIP LOCKED
            )) RETURNING version
        )
        UPDATE meta SET floor = (SELECT max(version) FROM gone) WHERE floor < (SELECT max(version) FROM gone);
    END IF;
END $$;
""".replace("{silent}", SILENT.decode())

# Returns a row if the routines are outdated, and this role owns them. A later format brings its own routines.
# They are replaced together, so the revision of `apply_writes` stands for both.
FIND_OUTDATED = """
SELECT true FROM pg_proc, {schema}.meta
WHERE pg_proc.oid = to_regproc('{schema}.apply_writes') AND format = 3 AND pg_has_role(proowner, 'USAGE')
    AND coalesce(substring(prosrc FROM '-- revision ([0-9]+)')::integer, 0) < {revision}
""".replace("{revision}", str(_REVISION))

_REPLACE = (
    """
DO $replace$ BEGIN
    SET LOCAL synchronous_commit = off;  -- nothing is lost with this commit, so it need not wait for a standby
    -- The lock of migrations. A write does not wait for it: the next process that starts tries again.
    IF pg_try_advisory_xact_lock({lock_class}, 0) THEN
        IF EXISTS ({find_outdated}) THEN  -- the last holder of the lock may have stored a later text
            {routines}
        END IF;
    END IF;
END $replace$
""".replace("{find_outdated}", FIND_OUTDATED)
    .replace("{routines}", _APPLY_WRITES + _PUBLISH)
    .replace("{add_to_tally}", ADD_TO_TALLY)
    .replace("{revision}", str(_REVISION))
)


def revise_routine(connection: PostgresConnection, address: Address) -> None:
    """Replace older texts of `apply_writes` and `publish`. Raises `psycopg.Error`."""
    connection.script(statement(_REPLACE, address.schema))
