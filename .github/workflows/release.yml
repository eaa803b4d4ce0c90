# Tests a version tag, builds its binaries, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The `rust-version` of Cargo.toml.
  RUST_VERSION: "1.100"

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  # CI runs only a part of the mutants, and few seeds on the replaced parts.
  mutants:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask mutants --strict
      - run: cargo test --package swaps --all-features

  build:
    needs: [test, mutants]
    strategy:
      matrix:
        # The container has an older glibc than the runners, so that the binaries need no recent one.
        include:
          - { runner: ubuntu-24.04, container: "buildpack-deps:jammy" }
          - { runner: ubuntu-24.04-arm, container: "buildpack-deps:jammy" }
          - { runner: macos-15 }
          - { runner: macos-15-intel }
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - run: cargo build --release --locked
      - name: Check the binary
        run: |
          test "v$(target/release/synod version)" = "$GITHUB_REF_NAME"
          target/release/synod demo --no-shell
      - name: Package
        run: |
          name="synod-$GITHUB_REF_NAME-$(uname -m)-$(echo "$RUNNER_OS" | tr '[:upper:]' '[:lower:]')"
          mkdir "$name"
          cp target/release/synod README.md CHANGELOG.md LICENSE-* "$name"
          tar -czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: synod-*.tar.gz

  publish:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    needs: build
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum synod-*.tar.gz > SHA256SUMS
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { on = $2 == version; next } on' CHANGELOG.md > notes.md
          test -s notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md synod-*.tar.gz SHA256SUMS
