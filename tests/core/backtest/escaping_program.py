"""The program that `test_isolation.py` records, and then backtests with `NEW` set.

Its workflow `way` calls the function of that name, but only in the backtest. An effect is a line in `effects.txt`, or a
connection to `PORT`. A comment `# line of NAME` marks the line that the note has to name.
"""

import asyncio
import contextvars
import functools
import logging.handlers
import multiprocessing.pool
import os
import queue
import socket
import sqlite3
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import anyio
import httpx

from converge.app import App, tool
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.sqlite import SQLiteStore

NEW = os.environ.get("NEW", "")
ADDRESS = ("127.0.0.1", int(os.environ["PORT"]))
own_store = SQLiteStore("shop.db")
app = App(own_store if NEW == "store object" else "sqlite:shop.db")
WAYS = {}
log = logging.getLogger("shop")
log.addHandler(logging.FileHandler("shop.log"))
log.addHandler(logging.handlers.SocketHandler(*ADDRESS))
if NEW == "sentry":
    import sentry_sdk

    dsn = f"http://key@127.0.0.1:{ADDRESS[1]}/1"
    sentry_sdk.init(dsn, before_send=lambda *_: effect("sentry"), send_client_reports=False)


def effect(name):
    with Path("effects.txt").open("a") as effects:
        effects.write(f"{name}\n")


def connect(*_):
    socket.create_connection(ADDRESS).close()  # line of connect


def add_way(function):
    WAYS[function.__name__] = function
    return function


@app.workflow
async def way(name: str) -> None:
    if NEW:
        await WAYS[name]()
    await save(name)


@app.step
async def save(name: str) -> None: ...


# -- functions that a body may call directly


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@tool
async def refund(order: int = 7) -> None:
    effect("refund")


@tool(name="mail")
def send_mail(to: str, *, subject: str = "Hello") -> str:
    effect(f"mail {to} {subject}")
    return subject


@tool(approval=True)
def wire() -> None:
    effect("wire")


def pay() -> None:
    effect("pay")


class Bank:
    def close(self) -> None:
        effect(f"close {super().__repr__()}")


class Printer:
    name = "printer"

    async def run(self, params):
        effect("printer")


@tool(read_only=True)
@logged
async def search(query: str) -> str:
    await asyncio.to_thread(connect)
    return send_mail("search")


@app.task
def resize(*sizes: int, **options: int) -> None:
    import late

    late.app.tasks.store.put("escaped", 1)
    log.error("resizing")
    effect("resize")


@app.task
async def book() -> None:
    await save("books")
    effect("book")


@app.agent
async def clerk() -> None:
    effect("clerk")


def ship() -> None:
    effect("ship")


@app.workflow
async def inner() -> int:
    return 1


@app.workflow
async def resizes() -> None:
    await resize.submit(1)


bank = Bank()
printer = Printer()
ship_step = app.step(ship)
tools = [tool(logged(pay)), tool(bank.close), printer]
desk = app.add("desk", LLMAgent, ScriptedProvider(lambda _: effect("model") or "Hello"), tools=tools)
if NEW:
    app.tasks.submit(Task(objective="Asked at import", required_capabilities=["desk"]))


@add_way
async def async_tool():
    await refund()  # line of async_tool


@add_way
async def plain_tool_under_an_alias():
    notify = send_mail
    assert notify("ann") == "Hello"  # line of plain_tool_under_an_alias


@add_way
async def tool_in_a_thread():
    await asyncio.to_thread(send_mail, "bob", subject="Hi")  # line of tool_in_a_thread


@add_way
async def tool_that_needs_approval():
    wire()  # line of tool_that_needs_approval


@add_way
async def function_behind_a_tool():
    pay()  # line of function_behind_a_tool


@add_way
async def method_behind_a_tool():
    bank.close()  # line of method_behind_a_tool


@add_way
async def tool_object():
    await printer.run({})  # line of tool_object


@add_way
async def task_function():
    resize(1, 2, width=3)  # line of task_function


@add_way
async def agent_function():
    await clerk()  # line of agent_function


@add_way
async def function_behind_a_step():
    ship()  # line of function_behind_a_step


@add_way
async def step_in_a_thread():
    await asyncio.get_running_loop().run_in_executor(None, lambda: asyncio.run(ship_step()))


@add_way
async def tool_of_a_late_import():
    from late import cancel

    cancel()  # line of tool_of_a_late_import


@app.workflow
async def books() -> None:
    await book()  # line of books


# -- connections and processes

threads = ThreadPoolExecutor(1)
threads.submit(int).result()
thread_pool = multiprocessing.pool.ThreadPool(1)
processes = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
outbox = queue.Queue()
left_behind = []


def send_from_outbox():
    while True:
        outbox.get()
        try:
            connect()
        except OSError:
            continue


threading.Thread(target=send_from_outbox, daemon=True).start()


@add_way
async def default_executor():
    await asyncio.get_running_loop().run_in_executor(None, connect)


@add_way
async def older_pool_thread():
    await asyncio.wrap_future(threads.submit(socket.create_connection, ADDRESS))  # line of older_pool_thread


@add_way
async def pool_of_multiprocessing():
    thread_pool.map(connect, [1])


@add_way
async def thread_that_is_left_behind():
    threading.Thread(target=connect, daemon=True).start()


@add_way
async def timer():
    threading.Timer(0.2, connect).start()


@add_way
async def queue_of_a_background_thread():
    outbox.put("welcome")


@add_way
async def callback():
    asyncio.get_running_loop().call_soon(connect)
    await asyncio.sleep(0.01)


async def connect_later():
    await asyncio.shield(asyncio.sleep(0.05))
    connect()


@add_way
async def callback_and_task_that_are_left_behind():
    asyncio.get_running_loop().call_later(0.05, connect)
    left_behind.append(asyncio.create_task(connect_later()))


@add_way
async def fresh_context():
    await asyncio.create_task(asyncio.open_connection(*ADDRESS), context=contextvars.Context())  # line of fresh_context


@add_way
async def thread_of_anyio():
    await anyio.to_thread.run_sync(socket.create_connection, ADDRESS)  # line of thread_of_anyio


@add_way
async def caught_error_of_a_library():
    async with httpx.AsyncClient(trust_env=False, timeout=1) as client:
        try:
            await client.post(f"http://127.0.0.1:{ADDRESS[1]}")  # line of caught_error_of_a_library
        except httpx.HTTPError:
            return


@add_way
async def process_pool():
    await asyncio.get_running_loop().run_in_executor(processes, effect, "process pool")  # line of process_pool


@add_way
async def spawned_process():
    multiprocessing.get_context("spawn").Process(target=effect, args=["spawned"]).start()  # line of spawned_process


# -- stores and databases

own_tasks = TaskManager(own_store)
if NEW == "import writes":
    own_store.put("escaped", 1)  # line of import
database = sqlite3.connect("orders.db", isolation_level=None)
database.execute("CREATE TABLE IF NOT EXISTS orders (id)")


@add_way
async def own_task_manager():
    own_tasks.submit(Task(objective="escaped"))  # line of own_task_manager


@add_way
async def store_that_is_opened_late():
    SQLiteStore("shop.db").put("escaped", 1)  # line of store_that_is_opened_late


@tool(read_only=True)
def count_visit() -> None:
    own_store.put("escaped", 1)  # line of count_visit


@add_way
async def live_tool_with_a_store():
    count_visit()


@add_way
async def open_database():
    database.execute("INSERT INTO orders VALUES (1)")  # line of open_database


# -- what skips nothing


@add_way
async def read_only_tool():
    assert await search("hours") == "Hello"


@add_way
async def inline_workflow():
    assert await inner() == 1


@add_way
async def harmless_threads():
    assert await asyncio.get_running_loop().run_in_executor(threads, abs, -1) == 1
    pending = queue.Queue()
    pending.put(1)
    assert pending.get() == 1


@add_way
async def reads_databases():
    database.execute("CREATE TABLE IF NOT EXISTS orders (id)")
    assert database.execute("SELECT * FROM orders").fetchall() == []
    sqlite3.connect(":memory:").executescript("CREATE TABLE sums (sum); INSERT INTO sums VALUES (1)").close()
    assert own_store.list("task:")


@add_way
async def late_apps():
    for given in ("sqlite:shop.db", None, own_store):
        App(given).tasks.store.put("escaped", 1)


@add_way
async def logs():
    log.error("the parcel is late")


# -- hooks


@app.on_process_start
def load_secrets():
    if NEW == "set-up fails":
        raise KeyError("VAULT_URL")
    if NEW == "set-up connects":
        connect()


@app.around_task
async def bill():
    yield
    if NEW == "bills":
        await asyncio.to_thread(socket.create_connection, ADDRESS)  # line of bill


async def main():
    await way.submit_many(WAYS)
    await books.submit()
    await resizes.submit()


if __name__ == "__main__":
    app.run(main())
