# Every check, with the packaged server. It runs each night, and before each release. xtask/src/checks.rs lists them.
name: Release check

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The upgrade test builds the previous release.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - uses: ./.github/actions/packaging-tools
      - name: Install the tools for the checks
        run: |
          sudo apt-get install --yes --no-install-recommends binutils btrfs-progs cpio debian-archive-keyring faketime \
            age caddy haproxy kmod mmdebstrap nftables postgresql prometheus promtool qemu-system-x86 spin strace \
            valgrind xfsprogs zstd
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge \
            actionlint=1.7.12 cargo-deny=0.19.0 cargo-nextest=0.9.132 kubernetes-client kubernetes-helm=4.2.0 \
            micromamba minio-server
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
          rustup toolchain install nightly --profile minimal --component miri,rust-src
      - run: bash .ci/install-linters
      # The power cuts boot Debian's kernel, and the kubeadm nodes run Debian. The low priority keeps Ubuntu's packages.
      - name: Make Debian's packages available
        run: |
          keyring=/usr/share/keyrings/debian-archive-keyring.gpg
          echo "deb [signed-by=$keyring] https://deb.debian.org/debian bookworm main" |
            sudo tee /etc/apt/sources.list.d/debian.list
          printf 'Package: *\nPin: release o=Debian\nPin-Priority: 1\n' | sudo tee /etc/apt/preferences.d/debian
          sudo apt-get update
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask release-check
      - if: always()
        run: tee "$RUNNER_TEMP/release-report.md" <"target/release-check/$(git rev-parse HEAD)/report.md" >>"$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: release-report
          path: ${{ runner.temp }}/release-report.md
          if-no-files-found: error
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: release-check
          path: target/release-check
