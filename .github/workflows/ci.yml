name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: python:3.14-bookworm  # Debian 12 with git and a compiler
      # Tests create namespaces and mounts, and need an init process that reaps orphans.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the tests of upgrades build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v6  # with which .ci/run installs actionlint
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --system --add safe.directory '*'
      - run: .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test
