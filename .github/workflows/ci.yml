name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: default steps, steps: "" }
          - { name: long runs, steps: long }
          - { name: oldest Rust, steps: oldest }
          - { name: release packages, steps: packages lto }
          - { name: 64-bit ARM, steps: packages lint test runs load, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container:
      # Debian 12, on which .ci/run can fetch all it needs. A newer Rust brings new lints, so it is raised by hand.
      image: rust:1.100-bookworm
      # The tests need io_uring, network namespaces, mounts and strace. --init reaps the processes that they kill.
      options: --privileged --init --ulimit memlock=-1:-1
    env:
      CHECK_ADVISORIES: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          # The step "upgrade" builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iproute2 python3 systemd
      - run: .ci/run ${{ matrix.steps }}

  packages:
    name: packages for the release
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The packages run on this distribution and newer ones.
      image: rust:1.100-bookworm
      # The build runs brokers to collect a profile.
      options: --privileged --init --ulimit memlock=-1:-1
    env:
      DEB_MAINTAINER: ${{ vars.DEB_MAINTAINER }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iproute2 python3 systemd
          rustup component add llvm-tools
      - run: .ci/run packages pgo
      - name: Check that the tag names the version
        run: test "v$(target/pgo/felix-uring --version | cut -d ' ' -f 2)" = "$GITHUB_REF_NAME"
      - name: Write the checksums
        working-directory: target/dist
        run: sha256sum -- *.deb *.tar.gz >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/dist
          if-no-files-found: error

  # A job of its own, so that no code of the project or its dependencies runs with a token that can write.
  release:
    name: attach the packages to the release
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - name: Upload the files, and create the release if it does not exist
        run: |
          sha256sum --check SHA256SUMS
          files=(./*.deb ./*.tar.gz SHA256SUMS)
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" "${files[@]}" --clobber || {
              echo "::error::An immutable release takes no files once it is published. Push only the tag, and let this job publish."
              exit 1
            }
          else
            gh release create "$GITHUB_REF_NAME" "${files[@]}" --verify-tag --title "$GITHUB_REF_NAME" \
              --notes "CHANGELOG.md says what is new, and docs/upgrading.md how to upgrade."
          fi
