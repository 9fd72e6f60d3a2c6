# Runs both halves of `scripts/test all` on a Debian that has only Rust, as a new contributor does.
name: test
on:
  push:
    branches: ["**"]
  pull_request:
  # release.yml runs the tests for a tag.
  workflow_call:
permissions:
  contents: read
jobs:
  licences:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check licenses sources

  oldest-rust:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target/debug
          key: clippy-${{ hashFiles('Cargo.*') }}
      # A newer clippy has further lints, so only this version's warnings are errors.
      - run: |
          . scripts/lib.sh
          rustup toolchain install --profile minimal --component clippy "$(rust_min)"
          cargo "+$(rust_min)" clippy --locked --workspace --all-targets -- -D warnings
          cargo "+$(rust_min)" clippy --locked --workspace --test cluster -- -D warnings
          cargo "+$(rust_min)" clippy --locked --manifest-path fs/kubernetes/Cargo.toml --all-targets -- -D warnings

  test:
    runs-on: ubuntu-latest
    # The tests mount filesystems and make network namespaces.
    container:
      image: rust:slim-bookworm
      options: --privileged
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [quick, rest]
    steps:
      - uses: actions/checkout@v6
      # Cargo builds Bramble's own crates again after each checkout, and keeps the dependencies.
      - uses: actions/cache@v5
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
            target/tools
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.*') }}
      - run: scripts/test ${{ matrix.part }}
        env:
          CARGO_INCREMENTAL: 0
      # Also after a success, because a test may have passed only in its second attempt.
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: test-logs-${{ matrix.part }}-${{ github.run_attempt }}
          path: target/test-logs
