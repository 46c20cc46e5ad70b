"""Twenty customers chat at once. Each waits until a person has answered the request for their refund."""

import asyncio

from support import app, triage


async def customer(number: int) -> None:
    chat = triage.options(session=f"customer {number}")
    for line in (f"My order {number} is broken.", "Refund, please.", "And my wifi is down."):
        print(f"customer {number}: {line} -> {await chat.ask(line)}", flush=True)


async def main() -> None:
    async with app:  # the workers run elsewhere: `converge run support.py`
        await asyncio.gather(*(customer(number) for number in range(1, 21)))


if __name__ == "__main__":
    asyncio.run(main())
