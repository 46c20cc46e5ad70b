# The hooks run the ruff of `make check`, so run that once to make .venv. Then: pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true  # ruff uses all cores itself
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, markdown]
        require_serial: true
      - id: ruff-format-pages
        name: ruff format, for the examples of the site
        entry: .venv/bin/ruff format --isolated  # 88 columns
        language: system
        files: ^(README|docs/.*)\.md$
        exclude: ^docs/reference/api/  # generated
        require_serial: true
