"""The grants that the manual gives to a role which does not own the schema."""

import re
from pathlib import Path

import pytest

from converge.app import App
from converge.core.errors import StoreError
from converge.extensions.storage.postgres import PostgresStore
from tests.storage_postgres.conftest import execute

MANUAL = Path(__file__).parents[2] / "docs/reference/postgres.md"


@pytest.fixture
def role_url(server, url, schema):
    """The URL of a role that has the manual's grants."""
    with PostgresStore(url) as owner:
        owner.put("first", 1)
    (grants,) = re.findall(r"```sql\n(GRANT .*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    execute(server, f"CREATE ROLE {schema} LOGIN")
    execute(server, grants.replace("SCHEMA converge TO worker", f"SCHEMA {schema} TO {schema}"))
    yield url.replace("postgres@", f"{schema}@")
    execute(server, f"DROP OWNED BY {schema}; DROP ROLE {schema}")


def test_a_role_with_these_grants_runs_a_workflow(role_url):
    app = App(role_url)

    @app.step
    async def double(number: int) -> int:
        return 2 * number

    @app.workflow
    async def quadruple(number: int) -> int:
        return await double(await double(number))

    with app.tasks.store:
        assert app.run(quadruple.submit(3)) == 12


def test_the_usual_grant_on_sequences_is_not_enough(server, schema, role_url):
    execute(server, f"REVOKE UPDATE ON ALL SEQUENCES IN SCHEMA {schema} FROM {schema}")
    with PostgresStore(role_url) as store, pytest.raises(StoreError, match=r"denied for sequence.*GRANT.*UPDATE"):
        store.put_many({"a": 1, "b": 2})
