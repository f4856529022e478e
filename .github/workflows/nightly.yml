# The checks that are too slow for CI. xtask/src/ci.rs lists them.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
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
      - name: Install the tools for the tests
        run: |
          sudo apt-get install --yes --no-install-recommends prometheus promtool strace
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge \
            actionlint=1.7.12 cargo-deny=0.19.0 kubernetes-client kubernetes-helm=4.2.0 minio-server
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      # Without root, the tests skip the faults that need network namespaces, loop devices and cgroups.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask nightly
