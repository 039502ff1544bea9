name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    name: ${{ matrix.step }}
    strategy:
      fail-fast: false
      matrix:
        step: [lint, docs, corners, browser, quick, slow]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # The files in scripts/ use Debian 12's packages, and its Redis is the oldest supported one.
      image: python:3.11-bookworm
      # Tests kill processes, whose orphans an init process must reap.
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          # The compatibility tests run earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run ${{ matrix.step }}
