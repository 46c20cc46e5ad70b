"""Reads a tenant's documents, waits for a review, and publishes them. It resumes after a crash or a deploy."""

import asyncio
from datetime import timedelta

import pipeline_services as services

from converge.app import App, Limit, emit, receive, sleep
from converge.core.tools import current_call

app = App()


@app.task(retries=3, limits=[Limit(running=3, per="tenant")])
async def extract(tenant: str, document: str) -> str:
    return await services.read(tenant, document)


@app.step
async def summarize(text: str) -> str:
    return await services.summarize(text)


@app.step
async def publish(tenant: str, summaries: list[str]) -> str:
    # A step that is interrupted runs again. The key stays the same, so the service can ignore the second request.
    return await services.publish(tenant, summaries, idempotency_key=current_call().once_key)


@app.workflow
async def ingest(tenant: str, documents: list[str], embargo_sec: float = 1) -> str:
    async def process(document: str) -> str:
        text = await extract.submit(tenant, document)
        summary = await summarize.options(key=document)(text)  # two documents may have the same text
        await emit(f"read {document}")
        return summary

    summaries = await asyncio.gather(*map(process, sorted(set(documents))))
    if not await receive("review", bool, timeout=timedelta(days=3)):
        return "rejected"
    await sleep("embargo", embargo_sec)
    return await publish(tenant, summaries)


async def main() -> None:
    handle = await ingest.submit("acme", ["invoice", "contract"]).stored()
    await handle.send("review", True)  # an early event is kept until the task asks for it
    async for _position, progress in handle.stream():
        print(progress)
    print(await handle)


if __name__ == "__main__":
    app.run(main())
