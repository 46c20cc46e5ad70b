"""Shows the pages of `spec/` on the site, and adapts the links that leave `docs/`.

In the files, each link is relative, so that it works on a repository's web page too.
"""

import os
import re
from pathlib import Path

lazy from sphinx.application import Sphinx

_ROOT = Path(__file__).parents[1].resolve()
_DOCS = _ROOT / "docs"
_SPEC = _ROOT / "spec"
_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#[^)]*)?\)")


def _adapt_page(_app: Sphinx, page: str, source: list[str]) -> None:
    on_site = _DOCS / f"{page}.md"
    # A file in `docs/spec` only holds the place of its namesake.
    written = _SPEC / on_site.name if page.startswith("spec/") else on_site
    text = source[0] if written == on_site else written.read_text("utf-8")

    def adapt_link(link: re.Match[str]) -> str:
        target = (written.parent / link["path"]).resolve()
        if target.parent == _SPEC and target.suffix == ".md":
            target = _DOCS / "spec" / target.name
        elif target.exists() and not target.is_relative_to(_DOCS) and target.parent != _SPEC:
            return f"{link['text']} (`{target.relative_to(_ROOT).as_posix()}` in the repository)"
        path = Path(os.path.relpath(target, on_site.parent)).as_posix()
        return f"[{link['text']}]({path}{link['anchor'] or ''})"

    source[0] = _LINK.sub(adapt_link, text)


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect that step."""
    app.connect("source-read", _adapt_page)
    return {"parallel_read_safe": True}
