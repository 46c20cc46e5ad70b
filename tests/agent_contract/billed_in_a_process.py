"""A plain function that calls a provider in a worker process."""

from converge.app import App
from converge.extensions.llm import OpenAIProvider

app = App("memory")


@app.task(retries=0, isolation="process")
def desk(url: str) -> str:
    return OpenAIProvider("key", "gpt-4o", base_url=url).chat([{"role": "user", "content": "Hi."}])
