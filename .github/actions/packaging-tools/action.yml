name: Packaging tools
description: Installs what `cargo xtask dist --check` needs on an x86-64 runner with Ubuntu.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends crossbuild-essential-arm64 qemu-user lintian skopeo umoci
        rustup toolchain install
        rustup target add aarch64-unknown-linux-gnu
        # The checks run in user namespaces, which Ubuntu restricts by default.
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
