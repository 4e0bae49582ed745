# The short form of every suite. A push runs only some of them.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Together these jobs run every step of make nightly, and every part of make test-all.
  nightly:
    name: ${{ matrix.parts || matrix.steps }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - steps: demo test
          - steps: lint lint-cloud
          - { steps: test-all, parts: test-library }
          - { steps: test-all, parts: test-integration }
          - { steps: test-all, parts: test-heavy }
          - steps: compat test-behaviour
    env:
      PARTS: ${{ matrix.parts }}
    runs-on: ubuntu-latest
    container:
      image: golang:1.27-bookworm # .ci/run expects to be root on Debian.
      options: --init --shm-size=1g # The init process reaps the servers that tests kill.
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # make compat builds the last release, and the first one of each stored format.
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/actions/cache
        with:
          builds: ${{ matrix.parts || matrix.steps }}
      - run: bash .ci/run ${{ matrix.steps }}
