# Builds and tests the client's packages, for CI and for releases. A cluster needs Linux, so the `client` suite tests the rest.
name: macOS

on:
  workflow_call:

permissions:
  contents: read

jobs:
  client:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version: "3.15"
      - name: Install the same compiler as the Linux jobs
        run: |
          version=$(sed -n 's/^instructions_toolchain = "rustc \([0-9.]*\) .*/\1/p' tests/counts/counts.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: packaging/macos
      - name: Test the tarball
        run: |
          tar -xf target/packages/*.tar.gz -C "$RUNNER_TEMP" --strip-components=1
          tests/client/offline "$RUNNER_TEMP/bin/berth"
      - name: Test the wheel
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          source "$RUNNER_TEMP/venv/bin/activate"
          pip install target/packages/*.whl
          python -c 'from berth import Client'
          tests/client/offline berth
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: packages-macos
          path: target/packages
          if-no-files-found: error
