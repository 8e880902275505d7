# Looks for published vulnerabilities in the dependencies. It also runs daily, because advisories appear without a change here.
name: advisories

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "43 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  libraries:
    name: Rust and Python libraries
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: cargo install --locked cargo-deny
      - run: make advisories UV_PYTHON=python

  image:
    name: all packages of the image
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --tag meshfold .
      - uses: anchore/scan-action@v6
        with:
          image: meshfold
          only-fixed: true
          severity-cutoff: high
          output-format: table
