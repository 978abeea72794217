# Runs `make soak` with new seeds. See "Build and test" in CONTRIBUTING.md.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: [system, docker, control, upgrade, seeds, machines]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The part `upgrade` builds an earlier commit.
          fetch-depth: 0
      # More seeds would not fit into the time limit of a job.
      - run: make soak FORCE=1 PARTS=${{ matrix.part }} SKEP_SOAK_SEEDS=20000
