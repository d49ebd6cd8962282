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
          - { name: all steps, steps: "" }
          - { name: oldest Rust, steps: oldest }
          - { name: release packages, steps: packages lto }
          - { name: 64-bit ARM, steps: packages lint test load, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container:
      # Debian 12, on which .ci/run can fetch all it needs. A newer Rust brings new lints, so it is raised by hand.
      image: rust:1.95-bookworm
      # The tests need io_uring, network namespaces, mounts and strace. --init reaps the processes that they kill.
      options: --privileged --init --ulimit memlock=-1:-1
    env:
      CHECK_ADVISORIES: "1"
    steps:
      - uses: actions/checkout@v4
        with:
          # The step "released" reads earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iproute2 python3 systemd
      - run: .ci/run ${{ matrix.steps }}
