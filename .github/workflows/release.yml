# Builds the packages for a tag such as v0.4.0 and attaches them to a draft release. See CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/release-check.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - uses: ./.github/actions/packaging-tools
      - name: Build and test the packages
        run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask dist --check
          sudo chown --recursive "$USER" target/dist
      - run: helm package deploy/helm/kontiki --destination target/dist
      - name: Check that the program and the chart have the version of the tag
        working-directory: target/dist
        run: |
          version=${GITHUB_REF_NAME#v}
          ls "kontiki-$version-oci.tar" "kontiki-$version.tgz"
          sha256sum "kontiki-$version.tgz" >>SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/dist
          if-no-files-found: error

  # Only this job may write to the repository. It runs no code from the repository or its dependencies.
  draft:
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: packages
      - uses: actions/download-artifact@v5
        with:
          name: release-report
      - run: sha256sum --check --strict SHA256SUMS
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" ./* --draft --verify-tag
          --title "Kontiki ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes."
