"""The view that keeps other tools from dropping the store's tables.

An application may share the database, and Alembic then writes a migration that drops the tables which it does not know.
PostgreSQL refuses to drop a table on which a view depends. The view has no rows, and is no part of a format.
"""

from converge.extensions.storage.postgres._schema import statement
lazy from converge.extensions.storage.postgres._address import Address
lazy from converge.extensions.storage.postgres._connection import PostgresConnection

# Returns a row if the view is missing, and this role owns the tables.
FIND_UNGUARDED = """
SELECT true FROM pg_class
WHERE oid = to_regclass('{schema}.entries') AND pg_has_role(relowner, 'USAGE')
    AND to_regclass('{schema}.converge_keeps_its_tasks_here') IS NULL
"""

_CREATE = """
DO $create$ BEGIN
    SET LOCAL synchronous_commit = off;  -- nothing is lost with this commit, so it need not wait for a standby
    -- The lock of migrations. Its holder creates the view next.
    IF pg_try_advisory_xact_lock({lock_class}, 0) THEN
        CREATE OR REPLACE VIEW {schema}.converge_keeps_its_tasks_here AS
            SELECT true AS is_kept FROM {schema}.entries, {schema}.meta WHERE false;
    END IF;
END $create$
"""


def create_guard_view(connection: PostgresConnection, address: Address) -> None:
    """Create the view. Raises `psycopg.Error`."""
    connection.script(statement(_CREATE, address.schema))
