"""The packages that `converge plugins new` writes: `package.toml` has the files, `KIND.toml` what differs by kind."""

import json
import re
import tomllib
from importlib import metadata, resources
from string import Template
from typing import Any

from attrs import fields_dict

from converge.application.config import Config
lazy from converge.plugins import Kind

_GROUPS_NAMED_AS_KIND = ("admission", "governance", "handlers", "hooks", "trust")


def distribution_name(kind: Kind, name: str) -> str:
    """Return the distribution name. Its prefix keeps a plugin called `redis` from shadowing that library."""
    return f"converge-{kind}-{name}".replace("_", "-")


def install_command(kind: Kind) -> str:
    """Return the command that installs a new plugin, with the parts of Converge that it needs from `$CLONE`."""
    folders = ["converge-core", *_read(kind).get("folders", [])]
    return 'pip install -e ".[test]" ' + " ".join(f'"$CLONE/{folder}"' for folder in folders)


def render(kind: Kind, name: str) -> dict[str, str]:
    """Return the text of each file, by path. Raises `ValueError` for an unusable name."""
    if not re.fullmatch(r"[a-z][a-z0-9]*([-_][a-z0-9]+)*", name) or len(name) > 40:
        raise ValueError(f"{name!r} is not valid; use up to 40 lowercase letters, digits and hyphens, as in my-plugin")
    template = _read(kind)
    distribution = distribution_name(kind, name)
    class_name = "".join(word.capitalize() for word in re.split("[-_]", name)) + kind.split("_")[-1].capitalize()
    if re.search(rf"\b{class_name}\b", template["module"]):
        raise ValueError(f"Converge already has a class {class_name}; choose another name")
    if kind == "feature" and name in fields_dict(Config):
        raise ValueError(f"a config file already has a table [{name}]; choose another name")
    major, minor = metadata.version("converge-core").split(".")[:2]
    versions = f">={major}.{minor}"  # no upper bound: plugins keep working with later versions
    template.pop("folders", None)
    values = {
        "kind": kind,
        "name": name,
        "group": f"converge.{kind}" if kind in _GROUPS_NAMED_AS_KIND else f"converge.{kind}s",
        "distribution": distribution,
        "identifier": name.replace("-", "_"),
        "package": distribution.replace("-", "_"),
        "Class": class_name,
        "target": class_name,
        "about_tests": "The tests inherit the contract that Converge's own plugins pass.",
        "install": install_command(kind),
        "dependencies": json.dumps(sorted([f"converge-core{versions}", *template.pop("requires", ["attrs>=24.2"])])),
    }
    values |= {key: Template(text).substitute(values) for key, text in template.items()}
    return {
        Template(path).substitute(values): Template(text).substitute(values) for path, text in _read("package").items()
    }


def _read(name: str) -> dict[str, Any]:
    return tomllib.loads(resources.files(__name__).joinpath(f"{name}.toml").read_text("utf-8"))
