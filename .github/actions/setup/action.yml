name: Set up
description: Install what the tests need in a Debian 12 container.

runs:
  using: composite
  steps:
    - name: Let Git read the checkout, which belongs to another user
      shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - name: Install the servers and programs that the tests run
      env:
        DEBIAN_FRONTEND: noninteractive
      shell: bash
      run: |
        apt-get update
        apt-get install --yes --no-install-recommends \
          libedit2 mariadb-server postgresql procps redis-server systemd
    - name: Install micromamba, which provides MySQL and the newest Python and Redis
      uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
