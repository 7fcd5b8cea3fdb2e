name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"]
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make lint test test-long

  # The root tests need Debian 12 with cgroup v1, which hosted runners lack. To enable this job, set the repository
  # variable ROOT_RUNNER to the label of a disposable runner that runs as root. It never runs for pull requests.
  full:
    if: github.event_name == 'push' && vars.ROOT_RUNNER != ''
    runs-on: ${{ vars.ROOT_RUNNER }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: make ci
