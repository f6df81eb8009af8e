# A new release of Ray may change what concoord_ray/ray_private/ relies on. This finds it out within a week.
name: versions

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
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make versions
