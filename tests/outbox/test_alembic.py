"""With the filter of the guides, Alembic's autogenerate sees the user's changes, and drops no table of ours."""

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy import NullPool, create_engine

from converge.application import named_store
from converge.outbox import TABLES
from tests.docs.reader import ROOT, blocks_of

ENV = """
from alembic import context
from sqlalchemy import Column, Integer, MetaData, Table

target_metadata = MetaData()
Table("orders", target_metadata, Column("id", Integer, primary_key=True))
connection = context.config.attributes["connection"]

{guide}
with context.begin_transaction():
    context.run_migrations()
"""
USERS_CHANGES = {("CreateTableOp", "orders"), ("DropTableOp", "carts")}


def filter_in(page):
    [block] = [block for block in blocks_of(ROOT / "docs" / page) if "include_name" in block.text]
    return block.text


def autogenerate(url, folder, guide):
    """Return the kind and the table of each operation that `alembic revision --autogenerate` writes."""
    command.init(Config(folder / "alembic.ini"), str(folder / "migrations"))
    (folder / "migrations/env.py").write_text(ENV.format(guide=guide))
    operations = []

    def collect(_context, _revision, scripts):
        operations.extend(scripts[0].upgrade_ops.ops)

    with create_engine(url, poolclass=NullPool).connect() as connection:  # which rolls back at its end
        connection.exec_driver_sql(TABLES[connection.dialect.name])
        connection.exec_driver_sql("CREATE TABLE carts (id integer)")
        config = Config(folder / "alembic.ini", attributes={"connection": connection})
        command.revision(config, autogenerate=True, process_revision_directives=collect)
    return {(type(operation).__name__, operation.table_name) for operation in operations}


@pytest.fixture(scope="module")
def url(server):
    """The address of a database that has a store, for SQLAlchemy."""
    with named_store(server.url).open(create=True) as store:
        store.put("key", "value")
    return server.url.replace("postgresql://", "postgresql+psycopg://")


def with_all_schemas(guide):
    return guide.replace("connection=connection,", "connection=connection, include_schemas=True,")


def test_the_outbox_stays_on_sqlite(tmp_path):
    assert autogenerate(f"sqlite:///{tmp_path}/shop.db", tmp_path, filter_in("outbox.md")) == USERS_CHANGES


@pytest.mark.soak_except("str-outbox.md", "with_all_schemas-postgres.md")
@pytest.mark.parametrize("page", ["outbox.md", "postgres.md"])
@pytest.mark.parametrize("change", [str, with_all_schemas])
def test_the_outbox_and_the_store_stay_on_postgres(url, tmp_path, page, change):
    assert autogenerate(url, tmp_path, change(filter_in(page))) == USERS_CHANGES


def test_the_store_stays_if_its_schema_is_the_default_as_for_the_user_converge(url, tmp_path):
    url += "&" if "?" in url else "?"
    found = autogenerate(f"{url}options=-csearch_path%3Dconverge,public", tmp_path, filter_in("postgres.md"))
    assert found == {("CreateTableOp", "orders")}


def test_without_the_filter_alembic_drops_both(url, tmp_path):
    guide = with_all_schemas(filter_in("postgres.md")).replace("include_name=include_name,", "")
    assert autogenerate(url, tmp_path, guide) >= {("DropTableOp", "converge_outbox"), ("DropTableOp", "meta")}
