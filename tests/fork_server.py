"""A process that has Converge loaded, and forks the programs that `forks.py` asks for.

    python -P fork_server.py DESCRIPTOR [frameworks]

It never imports pytest or a test, starts no thread, and ends when the other end of its socket is closed.
"""

import gc
import io
import json
import os
import runpy
import socket
import sys
import time
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[1]
DISTRIBUTIONS = ("core", "cli", "llm", "storage-sqlite", "storage-postgres")
LIBRARIES = ("cattrs", "converge.guests", "converge.outbox", "docstring_parser", "importlib_metadata")
FRAMEWORKS = (
    "agents",
    "agents.mcp",
    "converge.langgraph",
    "converge.openai_agents",
    "converge.pydantic_ai",
    "langchain.agents",
    "langchain_openai",
    "langgraph.prebuilt",
    "mcp",
    "openai.resources.chat",
    "openai.resources.responses",
    "pydantic_ai.models.openai",
)
NOT_LOADED = {"testing", "__main__", "start_child"}  # they import pytest, or are programs
MAX_REQUEST_BYTES = 2**17


def load_converge():
    for source in (ROOT / f"converge-{name}/src" for name in DISTRIBUTIONS):
        for file in sorted(source.rglob("*.py")):
            parts = file.relative_to(source).with_suffix("").parts
            if NOT_LOADED.isdisjoint(parts):
                import_module(".".join(parts).removesuffix(".__init__"))


def serve(channel):
    """Fork for each request. Only a fork returns, with its request and its three standard descriptors."""
    while True:
        message, descriptors, _flags, _address = socket.recv_fds(channel, MAX_REQUEST_BYTES, 3)
        if not message:
            os._exit(0)
        if (middle := os.fork()) == 0:
            become_orphan()
            return json.loads(message), descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(middle, 0)


def become_orphan():
    """Go on in a fork whose parent has ended. The test's process adopts it, and so can wait for it like any child."""
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(0.0005)


def open_stream(descriptor, name, *, is_unbuffered):
    """Return a standard stream as Python makes it. The server's own are buffered for another kind of file."""
    inherited = getattr(sys, name)
    is_output = name != "stdin"
    is_raw = is_output and is_unbuffered
    binary = open(descriptor, "wb" if is_output else "rb", buffering=0 if is_raw else -1, closefd=False)  # noqa: SIM115  # for good
    getattr(binary, "raw", binary).name = f"<{name}>"
    by_line = not is_unbuffered and (name == "stderr" or binary.isatty())
    stream = io.TextIOWrapper(binary, inherited.encoding, inherited.errors, "\n", by_line, is_unbuffered)
    stream.mode = inherited.mode
    return stream


def take_over(request, descriptors):
    """Give this process the session, the folder, the environment and the streams of the program."""
    if request["new_session"]:
        os.setsid()
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    time.tzset()
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    is_unbuffered = "-u" in request["flags"] or bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        stream = open_stream(number, name, is_unbuffered=is_unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(flags, arguments):
    """Run `python FLAGS SCRIPT …` or `python FLAGS -m MODULE …`."""
    is_module = arguments[0] == "-m"
    if python_path := os.environ.get("PYTHONPATH"):
        sys.path[:0] = map(os.path.abspath, python_path.split(os.pathsep))
    if "-P" not in flags:
        sys.path.insert(0, str(Path.cwd() if is_module else Path(arguments[0]).resolve().parent))
    sys.orig_argv = [sys.executable, *flags, *arguments]
    main = sys.modules["__main__"] = ModuleType("__main__")
    if "__mp_main__" in sys.modules:  # multiprocessing has set it to the server's module
        sys.modules["__mp_main__"] = main
    if is_module:
        sys.argv[:] = ["-m", *arguments[2:]]
        runpy._run_module_as_main(arguments[1])  # what the interpreter calls
        return
    sys.argv[:] = arguments
    main.__file__ = str(Path(arguments[0]).absolute())
    main.__loader__ = SourceFileLoader("__main__", main.__file__)
    exec(compile(Path(main.__file__).read_bytes(), main.__file__, "exec"), vars(main))


def main():
    descriptor = int(sys.argv[1])
    libraries = LIBRARIES + FRAMEWORKS if "frameworks" in sys.argv else LIBRARIES
    gc.disable()
    load_converge()
    for library in libraries:
        import_module(library)
    # Or the collector of each fork would copy the memory that they share.
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=descriptor) as channel:
        channel.send(b"ready")
        request, descriptors = serve(channel)
        try:
            take_over(request, descriptors)
        finally:
            channel.send(str(os.getpid()).encode())
    run(request["flags"], request["arguments"])


if __name__ == "__main__":
    main()
