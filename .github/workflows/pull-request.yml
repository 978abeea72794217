# Runs the lints and the first two tiers of tests. See "Build and test" in CONTRIBUTING.md.
name: pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        targets: [lint, demo test, test-all]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # A newer clippy has other lints.
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal --component clippy,rustfmt "$version"
          rustup default "$version"
      - run: make ${{ matrix.targets }}
