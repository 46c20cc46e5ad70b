"""What holds for the contract of agents in this repository."""

import os

# The frameworks would go online. Worker processes inherit these too.
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"
os.environ["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
