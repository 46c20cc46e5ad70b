"""OpenAI's chat completions. `request` reads the requests, `output` writes the answers, and `routes` joins them.

`retries` finds the run that a client's own retry belongs to, and `effects` tells whether a cancelled run has acted.
"""
