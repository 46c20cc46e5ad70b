"""Agent Skills as tools: procedures that a model reads only when it needs them."""
