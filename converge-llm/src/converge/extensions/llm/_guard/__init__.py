"""The guard around a model call: budgets, whole replies, retries, spans and streamed text."""
