"""A Converge store in PostgreSQL, shared by any number of machines."""

from converge.extensions.storage.postgres._store import PostgresStore

__all__ = ["PostgresStore"]
