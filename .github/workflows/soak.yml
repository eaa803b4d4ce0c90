# New seeds every night, the model checks that are too long for `test-all`, and all mutants.
name: Soak

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The `rust-version` of Cargo.toml.
  RUST_VERSION: "1.100"

jobs:
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask soak --hours 2
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: soak-failures
          path: target/soak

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

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - run: cargo install --locked cargo-fuzz
      - run: tests/fuzz/run 300
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-failures
          path: tests/fuzz/artifacts

  # The benchmarks against other systems are a workspace of their own, which `test-all` leaves out.
  benchmarks-compile:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - run: cargo check --locked --all-features --manifest-path xtask/peers/Cargo.toml
