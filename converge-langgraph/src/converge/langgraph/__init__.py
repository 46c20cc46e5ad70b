"""LangGraph graphs as workers of Converge, with a checkpointer on its stores."""
