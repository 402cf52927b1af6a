name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The release workflow calls this one.
  workflow_call:
  # Advisories appear without any commit, and the full verification is too slow for each one.
  schedule:
    - cron: '17 3 * * 1'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container:
      # The BPF toolchain and the third-party servers come from Debian 12.
      image: rust:1.100-bookworm
      # The tests create network namespaces and load XDP programs. They also need an init process that reaps orphans.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian 12's Python and GCC are too old.
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: ci
          create-args: python=3.15 pip gcc=16 gxx=16
          init-shell: none
      - run: echo "$MAMBA_ROOT_PREFIX/envs/ci/bin" >> "$GITHUB_PATH"
      - run: bash .ci/run

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends npm
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: ci
          create-args: python=3.15 pip gcc=16 gxx=16
          init-shell: none
      - run: echo "$MAMBA_ROOT_PREFIX/envs/ci/bin" >> "$GITHUB_PATH"
      - run: cargo xtask verify --full

  dependencies:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          # The action's own Cargo is too old to read this workspace.
          rust-version: '1.100'
          command: check advisories bans licenses sources
