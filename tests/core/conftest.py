"""The fixtures of the kernel's tests that those of features use too."""

from tests.core.coordination.conftest import clock, manager, open_manager, open_store  # noqa: F401
from tests.core.runtime.conftest import no_retries, retries_at_once, world  # noqa: F401
