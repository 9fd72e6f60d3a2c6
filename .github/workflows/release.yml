# Publishes the apt repository on GitHub Pages for each version tag. CONTRIBUTING.md lists the required settings.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
concurrency: release
jobs:
  test:
    uses: ./.github/workflows/test.yml

  gate:
    runs-on: ubuntu-latest
    # The tests mount filesystems and make network namespaces.
    container:
      image: rust:slim-bookworm
      options: --privileged
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        gate: [release, kubernetes]
    steps:
      - name: Install git, from which the previous release is built
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - name: Install micromamba, which fetches Kubernetes
        if: matrix.gate == 'kubernetes'
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # A second attempt continues the record of the first. Otherwise one pass would make up for a failure.
      - uses: actions/cache/restore@v5
        with:
          path: target/test-records
          key: gate-${{ matrix.gate }}-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: gate-${{ matrix.gate }}-${{ github.run_id }}-
      - run: scripts/test ${{ matrix.gate }}
      - if: always()
        uses: actions/cache/save@v5
        with:
          path: target/test-records
          key: gate-${{ matrix.gate }}-${{ github.run_id }}-${{ github.run_attempt }}
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: gate ${{ matrix.gate }} ${{ github.run_attempt }}
          path: |
            target/test-logs
            target/test-records

  dependencies:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
          manifest-path: fs/kubernetes/Cargo.toml

  build:
    runs-on: ubuntu-latest
    # A binary that is linked against this C library runs on all supported systems.
    container: rust:slim-bookworm
    timeout-minutes: 120
    steps:
      - name: Install git, from which the package gets its version
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git
          git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
      - name: Compare the tag with Cargo.toml and CHANGELOG.md
        run: |
          . scripts/lib.sh
          [ "$GITHUB_REF_NAME" = "v$(binary_version)" ] || die "the tag of this commit must be v$(binary_version)"
          check_changelog
      - run: scripts/package amd64 arm64
      - run: scripts/package --kubernetes amd64 arm64
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages/*.deb

  # Runs the package that will be published on arm64 kernels.
  arm64:
    needs: build
    runs-on: ubuntu-latest
    container:
      image: rust:slim-bookworm
      options: --privileged
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: target/packages
      - run: BRAMBLE_TEST_ARM64_PACKAGE=$(ls target/packages/bramble_*_arm64.deb) scripts/test full guests arm64
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: arm64 guests ${{ github.run_attempt }}
          path: target/test-logs

  # A separate job, so that the build scripts of dependencies cannot read the key.
  sign:
    needs: [test, gate, dependencies, build, arm64]
    runs-on: ubuntu-latest
    permissions:
      contents: write
      pages: read
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: target/packages
      - uses: actions/configure-pages@v6
        id: pages
      - run: sudo apt-get update && sudo apt-get install -y apt-utils gnupg mkdocs
      - name: Get the earlier versions from the branch apt
        run: |
          branch=$(git ls-remote origin refs/heads/apt)
          if [ -n "$branch" ]; then
            git fetch --depth 1 origin apt:apt
            git worktree add target/repository apt
          else
            git worktree add --orphan -b apt target/repository
          fi
      - name: Add the packages and sign
        env:
          APT_SIGNING_KEY: ${{ secrets.APT_SIGNING_KEY }}
          REPOSITORY: ${{ steps.pages.outputs.base_url }}
        run: |
          echo "${APT_SIGNING_KEY:?add this secret as CONTRIBUTING.md describes}" | gpg --batch --import
          scripts/release --url "$REPOSITORY" --key "Bramble releases" target/packages/*.deb
      - run: rm -rf target/repository/manual && scripts/manual target/repository/manual
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/repository
      - name: Save the repository in the branch apt
        working-directory: target/repository
        run: |
          git add --all
          git -c user.name="$GITHUB_ACTOR" -c user.email="$GITHUB_ACTOR@users.noreply.github.com" commit -m "Release $GITHUB_REF_NAME"
          git push origin apt

  publish:
    needs: sign
    runs-on: ubuntu-latest
    permissions:
      id-token: write
      pages: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v5
