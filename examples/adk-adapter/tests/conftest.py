"""Keeps the tests offline. The worker processes inherit these variables."""

import os

os.environ["OTEL_SDK_DISABLED"] = "true"  # ADK's telemetry
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # if LiteLLM is installed, it would download its prices
os.environ["NO_PROXY"] = "127.0.0.1"
