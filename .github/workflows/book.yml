# Builds the book and checks its links. Only a manual run with `publish` puts it on GitHub Pages,
# whose source must be set to "GitHub Actions" in the repository's settings.
name: Book

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      publish:
        description: Publish the book on GitHub Pages
        type: boolean
        default: false

permissions:
  contents: read

env:
  # The `rust-version` of Cargo.toml.
  RUST_VERSION: "1.100"

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: ${{ env.RUST_VERSION }}
      - uses: Swatinem/rust-cache@v2
      - run: cargo install --locked mdbook@0.5.4 lychee@0.25.1
      - run: cargo xtask book
      - name: Check the links of the Markdown files
        run: git ls-files -z '*.md' | xargs -0 lychee --offline --include-fragments --no-progress
      - name: Check the links of the book
        # lychee understands neither rustdoc's line ranges and redirects, nor the <base> of the
        # runs with a broken rule.
        run: >
          lychee --offline --include-fragments --no-progress
          --exclude-path 'book/api/.+/' --exclude-path docs/lab/broken 'target/book/**/*.html'
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book

  publish:
    if: github.event_name == 'workflow_dispatch' && inputs.publish
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 15
    concurrency: pages
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
