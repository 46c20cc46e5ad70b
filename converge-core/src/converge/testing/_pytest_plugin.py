"""What pytest loads for every project. It has to work with any version of pytest, or none of their tests run."""

import pytest

_FIRST_VERSION = 7  # the hooks need its `StashKey`

if int(pytest.__version__.partition(".")[0]) >= _FIRST_VERSION:
    pytest_plugins = ["converge.testing._pytest_hooks"]
else:

    @pytest.fixture
    def converge_sandbox() -> None:
        """Not available with this version of pytest."""
        pytest.fail(f"converge_sandbox needs pytest {_FIRST_VERSION} or newer, not {pytest.__version__}; upgrade it")
