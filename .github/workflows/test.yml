# Runs scripts/test on a bare Debian, as a new contributor does.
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
  test:
    runs-on: ubuntu-latest
    # The tests mount filesystems and make network namespaces.
    container:
      image: debian:12
      options: --privileged
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [style, unit, cluster, simulation]
    steps:
      - uses: actions/checkout@v4
      - run: scripts/test ${{ matrix.part }}
      # Also after a success, because a test may have passed only in its second attempt.
      - if: always() && matrix.part == 'cluster'
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ github.run_attempt }}
          path: target/test-logs
