# The checks that are too long for every change: the extended tests, the random runs with real
# processes, coverage, every server and transport, Python for Windows under wine, the simulator's
# long searches and mutants, prereleases of Django, django-tasks and redis-py, and the newest
# versions of common clients.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Everything that a version tag does, except the upload.
  release:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make release
        env:
          REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
          MANUAL: ${{ vars.MANUAL }}

  test-all:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-all
      - if: failure() || cancelled() # A timeout cancels the job.
        uses: ./.github/actions/evidence
        with:
          name: test-all

  slow-newest:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run slow
      - if: failure() || cancelled() # A timeout cancels the job.
        uses: ./.github/actions/evidence
        with:
          name: slow-newest

  searches:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # Each week starts at a seed that no earlier week has reached.
          - name: seeds
            command: make simulate SEED=${{ github.run_number }}000000 SECONDS=7200
          # One job would take too long, so each takes a part of the search.
          - name: small-worlds-1
            command: make simulate SMALL_WORLD=all COUNT=20000
          - name: small-worlds-2
            command: make simulate SMALL_WORLD=all SEED=20000 COUNT=20000
          - name: small-worlds-3
            command: make simulate SMALL_WORLD=all SEED=40000
          - name: mutants
            command: make simulate-mutants SEED=${{ github.run_number }} COUNT=100
          - name: commits
            command: make commits SEED=${{ github.run_number }} SECONDS=600 DURABLE=1 LOSSES=1
          - name: soak
            command: make soak SEED=${{ github.run_number }} SECONDS=600
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: ${{ matrix.command }}
      - if: failure() || cancelled() # A timeout cancels the job.
        uses: ./.github/actions/evidence
        with:
          name: ${{ matrix.name }}

  prereleases:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make prereleases
      - if: failure() || cancelled() # A timeout cancels the job.
        uses: ./.github/actions/evidence
        with:
          name: prereleases

  clients:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container:
      image: python:3.11-bookworm
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make clients
      - if: failure() || cancelled() # A timeout cancels the job.
        uses: ./.github/actions/evidence
        with:
          name: clients
