"""AG-UI, version 1. `routes` reads the requests, and `output` writes the answers."""
