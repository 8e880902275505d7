# Runs what is too long for each change: more seeds, larger sizes and long runs.
name: soak

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    name: make soak
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # Root installs the programs of the tests, and creates their network namespaces.
      - run: sudo .ci/install-programs "$RUNNER_TEMP/bin"
      - run: sudo env "PATH=$PATH:$RUNNER_TEMP/bin" "HOME=$HOME" CI=true UV_PYTHON=python make soak
      - name: Show the seeds to commit
        if: failure()
        run: git diff tools/failed_seeds.txt
