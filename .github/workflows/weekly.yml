# A new release of Ray may change what concoord_ray/on_ray/ray_private/ relies on, which `make versions` finds out. The other
# sections take too long to run for each change.
name: weekly

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  RAY_USAGE_STATS_ENABLED: "0"

jobs:
  versions:
    name: make versions
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests run the last release, from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make versions
  deep:
    name: .ci/run ${{ matrix.section }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        section:
          [faults, programs, deploy, searches, libraries, examples, service, exits,
           all-3.10, all-3.11, all-3.12, all-3.14, all-3.12.2, all-3.13.0]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The tests run the last release, from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run setup packages ${{ matrix.section }} # Namespaces need root.
