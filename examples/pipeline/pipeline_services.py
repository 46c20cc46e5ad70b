"""Stand-ins for the slow or costly services that a pipeline calls."""

import asyncio


async def read(tenant: str, document: str) -> str:
    await asyncio.sleep(len(document) / 10)
    return f"The {document} of {tenant}. It has many pages."


async def summarize(text: str) -> str:
    await asyncio.sleep(0.2)
    return text.partition(". ")[0]


async def publish(tenant: str, summaries: list[str], *, idempotency_key: str) -> str:
    await asyncio.sleep(0.2)
    return f"published for {tenant}: {'; '.join(summaries)}"
