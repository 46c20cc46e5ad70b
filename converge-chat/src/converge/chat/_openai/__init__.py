"""OpenAI's chat completions. `request` reads the requests, `output` writes the answers, and `routes` joins them."""
