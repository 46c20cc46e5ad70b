"""A support chat: triage hands each customer to a specialist and gets them back, and a person approves each refund."""

from support_model import billing_model, triage_model, wifi_model

from converge.app import App, current_call, tool
from converge.extensions.llm import LLMAgent

app = App()


@tool
async def find_order(number: int) -> float:
    """Look up the total of an order."""
    return 19.90


@tool(approval=True)
async def refund(number: int, amount: float) -> str:
    """Pay an order back."""
    # Give this key to the payment service: a call that a crash interrupts is repeated with the same key.
    print(f"refund of order {number}: {amount:.2f}, idempotency key {current_call().once_key}", flush=True)
    return "paid"


triage = app.add(
    "triage",
    LLMAgent,
    triage_model,
    "You greet our customers, and find the specialist that they need.",
    handoffs={"billing": "Invoices and refunds.", "wifi": "Trouble with the connection."},
    concurrency=50,
)
billing = app.add(
    "billing",
    LLMAgent,
    billing_model,
    "You handle invoices. Hand anything else back.",
    tools=[find_order, refund],
    handoffs=["triage"],
    concurrency=50,
)
wifi = app.add(
    "wifi", LLMAgent, wifi_model, "You fix connections. Hand anything else back.", handoffs=["triage"], concurrency=50
)
