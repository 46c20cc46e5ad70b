"""What holds for the tests of bills."""

import os

# The frameworks would go online.
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"
os.environ["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
