# Looks for dependencies with security advisories. A new advisory is not the fault of a change, so this is not in CI.
name: Advisories

on:
  schedule:
    - cron: "41 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # The newest version is used, because the format of the advisory database changes.
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories
