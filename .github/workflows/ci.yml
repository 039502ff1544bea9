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
      - name: Let Git read the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the servers and programs that the tests run
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends \
            mariadb-server postgresql procps redis-server systemd
      - name: Install micromamba, which provides MySQL and the newest Python and Redis
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
