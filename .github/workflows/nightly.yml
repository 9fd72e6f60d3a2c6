# Runs `scripts/test release` and each part of `scripts/test full` with new seeds, and looks for unstable tests.
name: nightly
on:
  schedule:
    - cron: "43 0 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    # The tests mount filesystems and make network namespaces.
    container:
      image: rust:slim-bookworm
      options: --privileged
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        command:
          - release
          - full style
          - full unit
          - full fuzz
          - full simulation
          - full cluster
          - full memory
          - full alerts
          - full measurements
          - full aged
          - full monitoring
          - full sites
          - full outages
          - full kubernetes
          - full traefik
          - full backups
          - full spare-card
          - full upgrade
          - full arm64
          - full guests
          - full install
          - hunt
    steps:
      - name: Install git, from which the previous release is built
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      # The workflow `test` saves this cache. One for each part would exceed the repository's limit.
      - uses: actions/cache/restore@v5
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
            target/tools
          key: rest-${{ hashFiles('Cargo.*') }}
      - name: Choose the small WordPress, because the large one needs 35 GB
        if: matrix.command == 'full sites'
        run: echo BRAMBLE_TEST_FULL=0 >>"$GITHUB_ENV"
      - name: Install micromamba, which fetches the S3 server, Kubernetes and Traefik
        if: contains(fromJSON('["full backups", "full kubernetes", "full traefik"]'), matrix.command)
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: scripts/test ${{ matrix.command }}
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.command }} ${{ github.run_attempt }}
          path: |
            target/test-logs
            target/screenshots
