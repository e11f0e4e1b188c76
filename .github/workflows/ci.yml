name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories are published even when the code does not change.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      # The tests create cgroups, namespaces and mounts, and run tasks under other UIDs, which must be able to reach the checkout.
      - name: Run .ci/run as root
        run: |
          chmod o+x "$HOME"
          sudo env CI=true PATH="$PATH" RUSTUP_HOME="$HOME/.rustup" CARGO_HOME="$HOME/.cargo" bash .ci/run

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        manifest: [Cargo.toml, executors/connect/Cargo.toml]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          manifest-path: ${{ matrix.manifest }}
          command: check advisories licenses
