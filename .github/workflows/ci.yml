name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-latest
    container:
      image: golang:1.26-bookworm # .ci/run expects to be root on Debian.
      options: --init --shm-size=1g # The init process reaps the servers that tests kill.
    timeout-minutes: 90 # .ci/run may take 70, and here it also compiles golangci-lint.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # make compat builds the earlier releases.
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run
