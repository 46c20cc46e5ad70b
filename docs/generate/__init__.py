"""Writes the generated pages of `docs/reference` from the code. `make reference` runs it.

The pages are committed, so they have to be the same on every machine: they hold only text from this repository.

| file | job |
|---|---|
| `api.py` | the Python API, with a page for each public module |
| `cli.py`, `http_api.py`, `limits.py`, `metrics.py`, `options.py` | the page of that name |
| `markdown.py` | titles, tables and anchors |
| `signatures.py` | the call of a function or class, as text |
| `source.py` | finds definitions and plugins in the repository's files |
"""
