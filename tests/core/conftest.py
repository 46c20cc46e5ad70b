"""The fixtures that the tests of several floors use."""

from tests.core.coordination.conftest import clock, manager, open_manager, open_store  # noqa: F401
from tests.core.runtime.conftest import no_retries, retries_at_once, world  # noqa: F401
