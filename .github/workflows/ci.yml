# This workflow has never run: it has only been checked with actionlint. Delete this note after its first green run.
# All that it tests is in .ci/run, which you can run on your own machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    # This image has PostgreSQL's programs and Chromium. Its user is not root, and has sudo to install nats-server.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the tests of earlier releases take their code from the history
          persist-credentials: false
      # This puts its python3 first on the PATH, and the Makefile builds .venv from that one.
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run
