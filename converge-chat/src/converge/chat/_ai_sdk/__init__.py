"""The UI message stream of the AI SDK, version 7. `routes` reads the requests, and `output` writes the answers."""
