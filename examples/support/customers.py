"""Twenty customers chat at once. Each waits until a person has answered the request for their refund."""

import asyncio

from support import app, triage


async def customer(number: int) -> None:
    name = f"customer {number}"
    chat = triage.options(session=name)
    for line in (f"My order {number} is broken.", "Refund, please.", "And my wifi is down."):
        answer = await chat.ask(line, customer=name)
        print(f"{name}: {line} -> {answer.splitlines()[0]}", flush=True)


async def main() -> None:
    async with app:  # the workers run elsewhere: `converge run support.py`
        await asyncio.gather(*(customer(number) for number in range(1, 21)))


if __name__ == "__main__":
    asyncio.run(main())
