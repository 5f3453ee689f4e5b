name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      runs: ${{ steps.shards.outputs.runs || '[""]' }}
    steps:
      - uses: actions/checkout@v4
      - name: List the shards of the long tier
        id: shards
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        shell: bash
        run: |
          rustup toolchain install 1.100.1 --profile minimal
          count=$(cargo +1.100.1 xtask test --full --list | wc -l)
          echo "runs=$(seq "$count" | jq -cs 'map("--full --shard \(.)")')" >>"$GITHUB_OUTPUT"

  test:
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON(needs.plan.outputs.runs) }}
    # The suites need root, FUSE, loop devices, namespaces and Debian's packages.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          # The checks api and rolling_upgrade build earlier releases.
          fetch-depth: 0
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
      - run: .ci/run ${{ matrix.arguments }}

  advisories:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
