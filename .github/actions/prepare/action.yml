name: Prepare
description: Installs the oldest supported Rust, and restores the job's builds.
runs:
  using: composite
  steps:
    - shell: bash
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
        key: ${{ github.job }}-${{ hashFiles('Cargo.*', 'scripts/rocksdb', 'scripts/requirements*.txt') }}
