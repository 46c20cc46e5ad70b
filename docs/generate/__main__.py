"""Writes the generated pages, or with `--check` fails if one differs from the code."""

import argparse
import gc
import sys
from pathlib import Path

from docs.generate import api, cli, http_api, limits, metrics, options
from docs.generate.source import REFERENCE


def render_pages() -> dict[str, str]:
    """Return the text of each page, by its path in `docs/reference`."""
    return {
        **api.render(),
        "cli.md": cli.render(),
        "http-api.md": http_api.render(),
        "limits.md": limits.render(),
        "metrics.md": metrics.render(),
        "options.md": options.render(),
    }


def stale_pages(pages: dict[str, str], folder: Path) -> list[str]:
    """Return the pages that `folder` lacks or has with another text, and those of modules that are gone."""
    names = {*pages, *(f"api/{file.name}" for file in folder.glob("api/*.md"))}
    present = {name: (folder / name).read_text("utf-8") for name in names if (folder / name).exists()}
    return sorted(name for name in names if present.get(name) != pages.get(name))


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m docs.generate", description=__doc__)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("folder", nargs="?", type=Path, default=REFERENCE)
    arguments = parser.parse_args()

    # Imports and syntax trees make many objects and no garbage.
    gc.disable()
    pages = render_pages()
    stale = stale_pages(pages, arguments.folder)
    if arguments.check and stale:
        sys.exit(f"These generated pages are stale: {', '.join(stale)}. Run `make reference`, and commit them.")
    for name in stale:
        file = arguments.folder / name
        if name in pages:
            file.parent.mkdir(exist_ok=True)
            file.write_text(pages[name], "utf-8", newline="\n")
        else:
            file.unlink()


if __name__ == "__main__":
    main()
