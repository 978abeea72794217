# Publishes a release when a tag such as v0.1.0 is pushed. See "Release" in CONTRIBUTING.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # Each binary knows its release, from which it downloads the binaries for other hosts.
  SKEP_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  public-key:
    runs-on: ubuntu-24.04
    outputs:
      key: ${{ steps.derive.outputs.key }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: derive
        env:
          KEY: ${{ secrets.SKEP_SIGNING_KEY }}
        run: |
          key=$(printenv KEY | SKEP_SIGNING_KEY=/dev/stdin scripts/dist key)
          echo "key=$key" >>"$GITHUB_OUTPUT"

  # The next two jobs compile the code of other people, so they do not get the signing key.
  build:
    needs: public-key
    env:
      SKEP_RELEASE_KEY: ${{ needs.public-key.outputs.key }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make packages
      - name: Compare the tag with the version
        run: test "v$(target/release/skep --version | cut -d ' ' -f 2)" = "$GITHUB_REF_NAME"
      - name: Run a cluster with the binary
        run: make demo SKEP_BIN=target/release/skep
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist
          if-no-files-found: error

  macos-client:
    needs: public-key
    env:
      SKEP_RELEASE_KEY: ${{ needs.public-key.outputs.key }}
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal "$version"
          rustup default "$version"
      - run: cargo install --locked --path cli --no-default-features --root target/client/usr
      - name: Compare the tag with the version
        run: test "v$(target/client/usr/bin/skep --version | cut -d ' ' -f 2)" = "$GITHUB_REF_NAME"
      - name: Pack
        run: mkdir target/dist && tar -C target/client -czf "target/dist/skep-darwin-$(uname -m).tar.gz" usr/bin/skep
      - uses: actions/upload-artifact@v4
        with:
          name: macos-15
          path: target/dist
          if-no-files-found: error

  publish:
    needs: [build, macos-client]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          # All packages, but not the artifact with the site.
          pattern: "!github-pages"
          path: target/dist
          merge-multiple: true
      - name: Sign
        env:
          KEY: ${{ secrets.SKEP_SIGNING_KEY }}
          RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/latest/download
        run: |
          export SKEP_SIGNING_KEY=$RUNNER_TEMP/key.pem
          trap 'rm -f "$SKEP_SIGNING_KEY"' EXIT
          (umask 077 && printenv KEY >"$SKEP_SIGNING_KEY")
          scripts/dist sign
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file CHANGELOG.md target/dist/*

  # This job runs mdBook, so it gets no right to publish.
  docs:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make docs
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/docs/book

  publish-docs:
    needs: [docs, publish]
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
