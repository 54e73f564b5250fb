name: Checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The tests install Debian 12's servers. The chaos test needs network namespaces and mounts.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of the rolling upgrade builds the previous release from its commit.
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the other toolchains
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends maven openjdk-17-jdk-headless python3-dev python3-pip python3-venv
          rustup component add clippy rustfmt
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: cargo test-full
