# Publishes a release for a tag, once every suite has passed. This has never run; see docs/contributing/releasing.md.
#
#   version --> ci, build, build-crates --> assemble --> images --> chart --> pypi --> crates --> announce
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  # A rehearsal, which stops after `assemble` and attests nothing.
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

defaults:
  run:
    # Naming the shell turns on `pipefail`.
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
      packages: read
    outputs:
      version: ${{ steps.names.outputs.version }}
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          # The tag is compared with main.
          fetch-depth: 0
      - id: names
        env:
          HOST: ${{ vars.CONTAINER_REGISTRY }}
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          echo "version=$version" >> "$GITHUB_OUTPUT"
          echo "registry=${HOST:?set the repository variable CONTAINER_REGISTRY}/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_OUTPUT"
      - name: Check that the programs and the SDK have the same version
        env:
          VERSION: ${{ steps.names.outputs.version }}
        run: |
          for manifest in executors/connect/Cargo.toml sdk/python/pyproject.toml; do
            if ! grep -Fx "version = \"$VERSION\"" "$manifest"; then
              echo "cannot release $VERSION: $manifest has another version" >&2
              exit 1
            fi
          done
      - name: Check the tag
        if: github.event_name == 'push'
        env:
          VERSION: ${{ steps.names.outputs.version }}
        run: |
          refuse() {
            echo "cannot release $GITHUB_REF_NAME: $1" >&2
            exit 1
          }
          [ "$GITHUB_REF_NAME" = "v$VERSION" ] || refuse "Cargo.toml has the version $VERSION"
          git merge-base --is-ancestor HEAD origin/main || refuse "its commit is not on main"
          grep -E "^## ${VERSION//./\\.}( |$)" CHANGELOG.md || refuse "CHANGELOG.md has no heading for it"
      - name: Check that the container registry accepts this workflow
        env:
          HOST: ${{ vars.CONTAINER_REGISTRY }}
          TOKEN: ${{ github.token }}
        run: docker login "$HOST" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"

  # The lints and every suite. This also builds the packages for macOS.
  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  build:
    needs: version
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
      - uses: ./.github/actions/xtask
        with:
          arguments: ${{ matrix.arguments }}
      - name: Run a job with the tarball
        run: |
          tar -xf target/packages/berth-*-linux-*.tar.gz -C "$RUNNER_TEMP" --strip-components=1
          "$RUNNER_TEMP/bin/berth" dev --run examples/wordcount.yaml
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: packages-${{ matrix.architecture }}
          path: target/packages
          if-no-files-found: error

  build-crates:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Install the same compiler as the other jobs
        run: |
          version=$(sed -n 's/^instructions_toolchain = "rustc \([0-9.]*\) .*/\1/p' tests/counts/counts.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: cargo package --locked --package berth-api --package berth-client

  # Every job that publishes depends on this one, and so on all tests.
  assemble:
    needs: [version, ci, build, build-crates]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      id-token: write
      attestations: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      REGISTRY: ${{ needs.version.outputs.registry }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # A pattern would also match what a test job has uploaded.
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages-x86_64
          path: built/x86_64
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages-aarch64
          path: built/aarch64
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages-macos
          path: built/macos
      - name: Merge the packages
        run: |
          mkdir release
          for directory in built/*; do cp "$directory"/* release/; done
      - name: Point the chart and the Compose file to the published images
        run: |
          values=packaging/helm/berth/values.yaml
          sed --in-place "s|^registry: \"\"$|registry: $REGISTRY|" "$values"
          grep -Fx "registry: $REGISTRY" "$values"
          helm package packaging/helm/berth --destination release

          sed "s|image: berth-|image: $REGISTRY/berth-|" packaging/compose/compose.yaml > release/compose.yaml
          grep -F "image: $REGISTRY/" release/compose.yaml
      # Both Linux builds contain the SDK's wheel, which is reproducible. The check fails if the two copies differ.
      - name: Merge and check the checksums
        working-directory: release
        run: |
          sha256sum "berth-$VERSION.tgz" compose.yaml | sort --unique - ../built/*/SHA256SUMS > SHA256SUMS
          sha256sum --check --strict SHA256SUMS

          # No file may be without a checksum.
          diff <(cut --characters=67- SHA256SUMS | sort) <(find . -mindepth 1 ! -name SHA256SUMS -printf '%P\n' | sort)
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        if: github.event_name == 'push'
        with:
          subject-path: release/*
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release
          path: release
          if-no-files-found: error

  # The other jobs that publish follow this one, so a rehearsal skips them too.
  images:
    if: github.event_name == 'push'
    needs: [version, assemble]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      packages: write
      id-token: write
      attestations: write
    strategy:
      fail-fast: false
      matrix:
        name: [berth-server, berth-agent, berth-client]
    env:
      NAME: ${{ matrix.name }}
      VERSION: ${{ needs.version.outputs.version }}
      IMAGE: ${{ needs.version.outputs.registry }}/${{ matrix.name }}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - name: Push the image of each architecture, and an index of both
        id: push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "$NAME-$VERSION-$architecture.image.tar.gz"
            docker tag "$NAME:$VERSION" "$IMAGE:$VERSION-$architecture"
            docker push "$IMAGE:$VERSION-$architecture"
          done

          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION-amd64" "$IMAGE:$VERSION-arm64"
          digest=$(docker buildx imagetools inspect "$IMAGE:$VERSION" --format '{{json .Manifest}}' | jq --exit-status --raw-output .digest)
          echo "digest=$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.push.outputs.digest }}

  chart:
    needs: [version, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      packages: write
      id-token: write
      attestations: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      CHARTS: ${{ needs.version.outputs.registry }}/charts
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - name: Push the chart
        id: push
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login "${CHARTS%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm push "berth-$VERSION.tgz" "oci://$CHARTS" 2>&1 | tee push.log
          digest=$(grep -Eo 'sha256:[0-9a-f]{64}' push.log)
          echo "digest=$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ env.CHARTS }}/berth
          subject-digest: ${{ steps.push.outputs.digest }}

  # An image or a chart can be pushed again. These two registries never accept other contents for a version.
  pypi:
    needs: chart
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      # The SDK's wheel comes last. If it were alone on the index, installers would choose it and get no programs.
      - run: |
          pipx install uv==0.14.1
          uv publish --trusted-publishing always ./*-manylinux*.whl ./*-macosx*.whl
          uv publish --trusted-publishing always ./*-any.whl

  crates:
    needs: pypi
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: read
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Install the same compiler as the other jobs
        run: |
          version=$(sed -n 's/^instructions_toolchain = "rustc \([0-9.]*\) .*/\1/p' tests/counts/counts.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      # `build-crates` has built them, so no build script runs with a token.
      - run: cargo package --locked --no-verify --package berth-api --package berth-client
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: target/package/*.crate
      - run: cargo publish --locked --no-verify --package berth-api --package berth-client
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  # The release appears last, so that whoever sees it can install everything.
  announce:
    needs: crates
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          notes="See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
          options=(--verify-tag --title "Berth ${GITHUB_REF_NAME#v}" --notes "$notes")
          if [[ $GITHUB_REF_NAME == *-* ]]; then
            options+=(--prerelease)
          fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" ./*
