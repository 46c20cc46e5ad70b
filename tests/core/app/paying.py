"""A tool and a function that a worker process imports. They pay for order 7."""

from converge.app import App, tool
from converge.core.errors import ToolParameterError

app = App()


@tool
def notify(text: str) -> None:
    if not text:
        raise ToolParameterError("the text is empty")


def pay(order: int) -> str:
    if order == 0:
        raise TimeoutError("the bank did not answer")
    if order == 1:
        notify.run({"text": 5})
    if order == 2:
        notify.run({"text": ""})
    if order != 7:
        raise ToolParameterError(f"there is no order {order}")
    return "paid"


@tool
def refund(order: int, euros: int) -> str:
    return pay(order)


@app.task(retries=0)
def pay_back(order: int, euros: int) -> str:
    return pay(order)
