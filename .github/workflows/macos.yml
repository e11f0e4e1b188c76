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
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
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
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/packages
          if-no-files-found: error
