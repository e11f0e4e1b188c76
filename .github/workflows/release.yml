# Builds the packages for a tag and attaches them to a draft release, which a maintainer publishes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  build:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04, arguments: dist --test }
          # The package tests run only on x86-64.
          - { architecture: aarch64, runner: ubuntu-24.04-arm, arguments: dist }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check that the tag names the version of the programs and of the SDK
        run: |
          for manifest in Cargo.toml sdk/python/pyproject.toml; do
            if ! grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" "$manifest"; then
              echo "cannot release $GITHUB_REF_NAME: $manifest has another version" >&2
              exit 1
            fi
          done
      - uses: ./.github/actions/xtask
        with:
          arguments: ${{ matrix.arguments }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: ${{ matrix.architecture }}
          path: target/packages
          if-no-files-found: error

  macos:
    uses: ./.github/workflows/macos.yml

  draft:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          path: built
      # Both Linux builds contain the SDK's wheel, which is reproducible. The check fails if the two copies differ.
      - name: Merge the packages and their checksums
        run: |
          mkdir release
          for directory in built/*; do cp "$directory"/* release/; done
          sort --unique built/*/SHA256SUMS > release/SHA256SUMS
          cd release
          sha256sum --check --strict SHA256SUMS
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes release/*
