# Simulates clusters with new seeds each night. The log of a failed run has the command that repeats it.
name: simulate
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulate:
    runs-on: ubuntu-latest
    container:
      image: debian:12
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v6
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target/simulation
          key: simulation-${{ hashFiles('Cargo.*') }}
      - run: BRAMBLE_PROFILE=simulation scripts/simulate --minutes 270 --failures 10
