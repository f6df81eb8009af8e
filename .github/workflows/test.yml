# What .ci/run checks of each change, with a machine for each job of tox.ini. And the README's two commands on macOS.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RAY_USAGE_STATS_ENABLED: "0"

jobs:
  make:
    name: make test
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests run the last release, from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make test
  macos:
    name: make ${{ matrix.target }} on macOS
    runs-on: macos-latest
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        target: [demo, test]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests run the last release, from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
  gate:
    name: ${{ matrix.job }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        job:
          [3.14-ray, 3.14-noray, 3.11-runtime, 3.10-runtime, 3.12-runtime, 3.13-runtime, 3.14-simulator, 3.11-updates,
           lint, docs]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests run the last release, from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.job }} # Namespaces need root.
