# The workflows only call scripts, which also run on your machine. They fetch the whole history,
# because the test of upgrades builds an older commit.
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
  # The parts of .ci/run, in parallel.
  test:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command: [scripts/test, scripts/lint, scripts/test integrations, scripts/test share]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # Debian 12, whose packages the scripts install.
      image: rust:1.100-bookworm
      # The tests need FUSE, io_uring and network namespaces, and a real file system for their disks.
      options: --privileged --init --shm-size 4g --volume /var/tmp
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/prepare
      - run: ${{ matrix.command }}
