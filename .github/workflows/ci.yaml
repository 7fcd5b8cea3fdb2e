name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test, test-long]
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}

  # Real cgroups, systemd and a kubelet, in virtual machines with KVM.
  vm:
    runs-on: ubuntu-24.04
    timeout-minutes: 75 # enough for emulation
    container:
      image: debian:12
      options: --privileged # for /dev/kvm, and for the mounts that build the guest's disk
    steps:
      - run: apt-get -qq update && apt-get -qq install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with: {micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none}
      - run: micromamba create --yes --override-channels --channel conda-forge --prefix /opt/python "python=$(cat .python-version)"
      - run: PATH="/opt/python/bin:$PATH" .ci/run vm
