"""`python -m converge.cli`."""

from converge.cli.main import main

__all__: list[str] = []

if __name__ == "__main__":
    main()
