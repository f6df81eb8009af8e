# A new release of Ray may change what concoord_ray/on_ray/ray_private/ relies on, which the job `versions` finds out. The
# other jobs of tox.ini take too long to run for each change.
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
  weekly:
    name: ${{ matrix.job }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        job:
          [3.12-programs, 3.13-faults, 3.11-deploy, 3.14-searches,
           3.11-noray, 3.10-noray, 3.12-noray, 3.13-noray, 3.12.2-noray, 3.13.0-noray,
           3.14-examples, 3.14-libraries, 3.10-exits, 3.12.2-exits, 3.14-exits, 3.11-versions, 3.14-service]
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
