"""List the private names that a reader cannot guess, and the terms that more than one file defines.

python scripts/unclear_names.py [CHECKOUT]
"""

import ast
import re
import sys
from pathlib import Path
lazy from collections.abc import Iterator

# These end like a participle, and are nouns or plain verbs of the field.
STANDARD_WORDS = {
    *("bidding", "encoding", "logging", "parsing", "routing", "signing", "spending", "testing", "timing", "tracing"),
    *("embed", "feed", "need", "seed", "speed", "string"),
}
PARTICIPLE = re.compile(r"_([a-z]+(?:ed|ing))")
TERM = re.compile(r"(?<![\w*`])\*([a-z][a-z -]{1,22}[a-z])\*(?![\w*])")


def python_files(sources: list[Path]) -> list[Path]:
    """Return the files in these folders, in a fixed order."""
    return sorted(file for source in sources for file in source.rglob("*.py"))


def participle_functions(sources: list[Path]) -> Iterator[str]:
    """Yield each private function with a name such as `_ended`, which says neither what it does nor to what."""
    for file in python_files(sources):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            is_property = any(ast.unparse(decorator).endswith("property") for decorator in node.decorator_list)
            participle = PARTICIPLE.fullmatch(node.name)
            if participle is not None and participle[1] not in STANDARD_WORDS and not is_property:
                yield f"{file}:{node.lineno}: {node.name}"


def participle_modules(sources: list[Path]) -> Iterator[str]:
    """Yield each private module with a name such as `running`."""
    for source in sources:
        for file in python_files([source]):
            parts = file.relative_to(source).with_suffix("").parts
            is_private = any(part.startswith("_") and part != "__init__" for part in parts)
            word = file.stem.lstrip("_")
            if is_private and re.fullmatch(r"[a-z]+ing", word) and word not in STANDARD_WORDS:
                yield str(file)


def repeated_definitions(sources: list[Path]) -> Iterator[str]:
    """Yield each term that a module's docstring defines in italics, although another module has defined it."""
    defined: set[str] = set()
    for file in python_files(sources):
        docstring = ast.get_docstring(ast.parse(file.read_bytes())) or ""
        terms = {term.rstrip("s") for term in TERM.findall(docstring)}
        for term in sorted(terms & defined):
            yield f"{file}: {term}"
        defined |= terms


def main() -> None:
    """Print all three lists."""
    checkout = Path(sys.argv[1]) if sys.argv[1:] else Path(__file__).parents[1]
    sources = sorted(checkout.glob("converge-*/src"))
    for find in (participle_functions, participle_modules, repeated_definitions):
        sys.stdout.writelines(f"{line}\n" for line in find(sources))


if __name__ == "__main__":
    main()
