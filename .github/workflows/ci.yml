# Runs the default tier of tests on each push, and both halves of the full tier every night and for a tag. If they pass
# for a tag, publishes the packages that they tested.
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

env:
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: scripts/test

  behaviour:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests build the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: mamba-org/setup-micromamba@v2
      # Faults of disks need root.
      - run: sudo -E env "PATH=$PATH" scripts/test --behaviour --strict
      - run: sudo chown -R "$USER" ~/.cache ~/.cargo

  seeds:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: scripts/simulate --first 1 --seeds 100
      - run: scripts/simulate --first 1 --seeds 30 --members

  shipping:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      # A binary that is built on the runner would need the runner's newer glibc.
      - name: Build the binary on Debian 12
        run: |
          docker run --rm --volume "$PWD:/source" --workdir /source rust:1-bookworm sh -ec '
            scripts/setup
            scripts/build --portable
            install -D bin/roster dist/roster'
      - run: sudo -E env "PATH=$PATH" "ROSTER_BIN=$PWD/dist/roster" scripts/test --shipping --strict
      - run: sudo chown -R "$USER" ~/.cache ~/.cargo
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  # Only the packages' own tests run on this architecture.
  arm64:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the binary on Debian 12
        run: |
          docker run --rm --volume "$PWD:/source" --workdir /source rust:1-bookworm sh -ec '
            scripts/setup
            scripts/build --portable
            install -D bin/roster dist/roster'
      - run: sudo chown -R "$USER" .
      - run: ROSTER_BIN="$PWD/dist/roster" scripts/package --portable
      - name: Build and test the image
        run: |
          docker build --file cluster/Dockerfile --target runtime --tag roster:arm64 .
          docker run --rm --tmpfs /tmp:exec --volume "$PWD/cluster/package/smoke-test:/smoke-test:ro" \
            --entrypoint /smoke-test roster:arm64 roster
          docker save --output dist/image-arm64.tar roster:arm64
      - uses: actions/upload-artifact@v4
        with:
          name: dist-arm64
          path: |
            dist/*.tar.xz
            dist/*.deb
            dist/roster_bin-*.whl
            dist/image-arm64.tar

  dependencies:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check --config .config/deny.toml advisories licenses sources
      - run: cargo install --locked cargo-cyclonedx@0.5.7
      - run: cargo cyclonedx --format json --features roster/kubernetes
      - uses: actions/upload-artifact@v4
        with:
          name: sbom
          path: roster.cdx.json
          if-no-files-found: error

  # A second opinion, which doesn't hold up a release: the tool misses re-exports and the types of parameters.
  semver:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: cargo install --locked cargo-semver-checks
      - run: cargo semver-checks --package roster-api --package roster-client --baseline-rev 62c64fe1 --release-type minor

  publish:
    if: github.event_name == 'push' && startsWith(github.ref, 'refs/tags/v')
    needs: [test, behaviour, seeds, shipping, arm64, dependencies]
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
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - uses: actions/download-artifact@v4
        with:
          name: dist-arm64
          path: dist
      - uses: actions/download-artifact@v4
        with:
          name: sbom
          path: dist
      - name: Publish the image, the chart and the packages
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          chmod +x dist/roster
          repository=ghcr.io/${GITHUB_REPOSITORY,,} version=${GITHUB_REF_NAME#v}
          image=$repository:$version
          docker build --file cluster/Dockerfile --target runtime --tag "$image-amd64" .
          docker load --input dist/image-arm64.tar
          docker tag roster:arm64 "$image-arm64"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image-amd64"
          docker push "$image-arm64"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"

          sed -i "s|^  repository: roster$|  repository: $repository|" cluster/helm/roster/values.yaml
          helm package cluster/helm/roster
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push "roster-$version.tgz" "oci://$repository/charts"

          (cd dist && sha256sum -- *.{tar.xz,deb,whl} >SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*.{tar.xz,deb,whl,cdx.json} dist/SHA256SUMS

  # Each step is skipped until the owner has set its secret. See docs/publishing.md.
  publish-libraries:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      HAS_CARGO_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN != '' }}
      HAS_PYPI_TOKEN: ${{ secrets.PYPI_TOKEN != '' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - name: Publish the crates
        if: env.HAS_CARGO_TOKEN == 'true'
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
        run: cargo publish --locked --package roster-api --package roster-client
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - name: Publish the Python library
        if: env.HAS_PYPI_TOKEN == 'true'
        env:
          TWINE_USERNAME: __token__
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}
        run: pipx run twine==6.1.0 upload --non-interactive dist/roster_registry-*.whl
