name: cargo xtask
description: Prepares a runner, and runs `cargo xtask --install` as root. A skipped test is a failure.

inputs:
  arguments:
    description: The arguments, such as `test cluster`.
    required: true

runs:
  using: composite
  steps:
    # A runner guarantees only 14 GB of free space, which is too little for the builds and the tests' servers.
    - shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc /usr/local/.ghcup
    # The instruction counts hold for one compiler, so this installs the version that they were recorded with.
    - shell: bash
      run: |
        version=$(sed -n 's/^instructions_toolchain = "rustc \([0-9.]*\) .*/\1/p' tests/counts/counts.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    # The images need current base packages, and some tests bootstrap Debian.
    - shell: bash
      run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
    # The runner's own toolchains are older. Its Go downloads the version that a module asks for.
    - shell: bash
      working-directory: ${{ runner.temp }}
      run: |
        sudo install --directory --owner "$USER" /opt/toolchains
        prefix=/opt/toolchains/env
        subdir=$([ "$RUNNER_ARCH" = X64 ] && echo linux-64 || echo linux-aarch64)
        micromamba create --yes --always-copy --prefix "$prefix" --override-channels --channel conda-forge \
          python=3.15 nodejs=26 openjdk=25 "gxx_impl_$subdir=16"
        mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.6.1:unpack \
          -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=/opt/toolchains

        # Only these programs go on PATH, so that the prefix's libraries and their tools do not hide the system's.
        mkdir /opt/toolchains/bin
        ln --symbolic "$prefix"/bin/{python3,node,npm,npx,java,javac} /opt/toolchains/apache-maven-*/bin/mvn /opt/toolchains/bin
        # This is where tasks look for an interpreter.
        sudo ln --symbolic "$prefix/bin/python3.15" /usr/local/bin
        for name in cc gcc c++ g++; do
          printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' "$prefix/bin/$(uname -m)-conda-linux-gnu-$name" > "/opt/toolchains/bin/$name"
          chmod +x "/opt/toolchains/bin/$name"
        done
        echo /opt/toolchains/bin >> "$GITHUB_PATH"
    # The tests create cgroups, namespaces and mounts, and run tasks under other UIDs. Those must be able to reach the checkout,
    # and to create user namespaces, which Ubuntu restricts by default.
    - shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
        BERTH_TEST_NO_SKIPS: 1
      run: |
        chmod o+x "$HOME"
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
        read -ra arguments <<< "$ARGUMENTS"
        sudo --preserve-env=BERTH_TEST_NO_SKIPS,CARGO_INCREMENTAL env PATH="$PATH" RUSTUP_HOME="$HOME/.rustup" CARGO_HOME="$HOME/.cargo" \
          cargo xtask "${arguments[@]}" --install
