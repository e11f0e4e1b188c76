name: CI

on:
  push:
    branches: [main]
  pull_request:
  # A release waits for this workflow.
  workflow_call:
  # The nightly run adds the long simulation and the benchmarks, and finds newly published advisories.
  schedule:
    - cron: "17 4 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/xtask
        with:
          arguments: lint

  test:
    runs-on: ubuntu-24.04
    # Each step of a suite has its own, shorter timeout.
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        # A test of xtask checks that this list is complete.
        suite: [
          default, airflow, cgroup-v2, client, cluster, company, connectors, counts, databases, deploy, docker, docs, exhaustive, faults, hosts, images,
          mongodb, mysql, packages, python, rehearsal, releases, remote, sdk-examples, search, service-examples, services, simulation, stores, sweep, systemd, upgrade, vault, web
        ]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/xtask
        with:
          arguments: test ${{ matrix.suite }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: failure()
        with:
          name: logs-${{ matrix.suite }}
          path: target/test-logs

  # The README's two commands, on the hosts where a part of the tests must skip. The jobs above cover root on a full host.
  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        host: [user, container-root, container-user]
    env:
      COMMANDS: cargo run -- dev --run examples/wordcount.yaml && cargo xtask test --install
      DOCKER_RUN: docker run --rm --volume ${{ github.workspace }}:/berth --workdir /berth --env CARGO_INCREMENTAL
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - if: matrix.host == 'user'
        run: rustup default 1.100 && sh -c "$COMMANDS"
      - if: matrix.host == 'container-root'
        run: $DOCKER_RUN rust:1.100-bookworm sh -c "$COMMANDS"
      - if: matrix.host == 'container-user'
        run: $DOCKER_RUN --user "$(id -u):$(id -g)" rust:1.100-bookworm sh -c "$COMMANDS"

  macos:
    uses: ./.github/workflows/macos.yml

  nightly:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        arguments: [test simulation --long, bench all]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/xtask
        with:
          arguments: ${{ matrix.arguments }}

  api:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The previous release is found by its tag.
          fetch-depth: 0
      - run: npm exec --yes --ignore-scripts --package @bufbuild/buf@1.76.0 --call proto/breaking

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        manifest: [Cargo.toml, executors/connect/Cargo.toml]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@91bf2b620e09e18d6eb78b92e7861937469acedb # v2.0.17
        with:
          manifest-path: ${{ matrix.manifest }}
          command: check advisories licenses
