"""The format of api.txt: on each line a kind and a name, and after a tab the signature, if there is one.

Names are indented below their module, and members below their class. An entry is a line with its path written out,
such as `member converge.core.task:Task.id`.
"""

import re

from tests.releases.interfaces import interfaces
from tests.releases.python_api import python_api
from tests.releases.routes import routes


def take_snapshot(source):
    """The public API of the installed Converge, whose checkout is `source`."""
    lines = []
    for path, kind, signature in sorted(python_api(source)):
        indent = " " * (len(path) - 1)
        lines.append(f"{indent}{kind} {path[-1]}\t{signature}".rstrip())
    lines += sorted({*interfaces(source), *routes()})
    return "\n".join(lines) + "\n"


def read_snapshot(file):
    """The signature of each entry."""
    entries, path = {}, []
    for line in file.read_text("utf-8").splitlines():
        indent, kind, name, signature = re.fullmatch(r"( *)(\S+) ([^\t]+)\t?(.*)", line).groups()
        depth = len(indent)
        path[depth:] = [("", ":", ".")[depth] + name]
        entries[f"{kind} {''.join(path)}"] = signature
    return entries
