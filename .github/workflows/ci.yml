# Runs the default tier of tests on each push and the full tier every night, and publishes a release for a tag.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      CARGO_INCREMENTAL: "0"
      FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The full tier builds earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/roster
            ~/.cargo/bin/cargo-nextest
            ~/.cargo/registry
          key: full-${{ env.FULL }}-${{ hashFiles('Cargo.*', 'scripts/rocksdb', 'scripts/requirements*.txt') }}
      - if: env.FULL == 'false'
        run: scripts/test
      - if: env.FULL == 'true'
        run: |
          GOBIN=~/.cache/roster/actionlint/bin go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.7
          scripts/test --full

  publish:
    if: github.event_name == 'push' && startsWith(github.ref, 'refs/tags/v')
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # A binary that is built on the runner would need the runner's newer glibc.
      - name: Build the binary on Debian 12
        run: |
          docker run --rm --volume "$PWD:/source" --workdir /source rust:1-bookworm sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends libclang-dev python3-venv
            scripts/package
            chown -R --reference=. dist'
          tar -C dist --strip-components=1 --wildcards -xf dist/roster-*.tar.xz '*/roster'
      - name: Package it, and install each package in a container
        run: ROSTER_BIN=$PWD/dist/roster scripts/package
      - name: Test it under Compose
        run: ROSTER_BIN=$PWD/dist/roster scripts/compose-test --quick
      - name: Publish the image and the packages
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker build --file cluster/Dockerfile --target runtime --tag "$image" .
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image"
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*.{tar.xz,deb,whl} dist/SHA256SUMS
