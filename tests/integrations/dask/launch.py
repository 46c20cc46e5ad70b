"""Runs a module as `python -m` does, in a process whose sockets can use only 127.0.0.1.

    python launch.py [--without-converge] MODULE ARGUMENT...

Any other address is refused before it is used, and is written to the file in `$OTHER_ADDRESSES`.
"""

import os
import runpy
import sys
from pathlib import Path


def refuse_other_addresses(event, arguments):
    if event in ("socket.bind", "socket.connect", "socket.sendto"):
        address = arguments[1]
        if isinstance(address, tuple) and address[0] not in ("127.0.0.1", "::1"):
            Path(os.environ["OTHER_ADDRESSES"]).write_text(f"{sys.argv}: {event} {address}")
            raise RuntimeError(f"{address} is not a loopback address")


class HideConverge:
    @staticmethod
    def find_spec(name, *_):
        if name == "converge":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


if __name__ == "__main__":
    sys.addaudithook(refuse_other_addresses)
    del sys.argv[0], sys.path[0]
    if sys.argv[0] == "--without-converge":
        del sys.argv[0]
        sys.meta_path.insert(0, HideConverge)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
