# Defines the paths that all scripts use, so that they build, run and test the same binary.
#
# Sets ROSTER_ROOT (the checkout), ROSTER_CACHE (a cache shared by all checkouts), CARGO_TARGET_DIR, ROSTER_BIN (a
# symlink to the built binary), ROSTER_VENV and ROSTER_PYTHON (the virtualenv for the tests and its interpreter), and
# ROSTER_OLD_VENV (a virtualenv with the oldest supported clients).

if [ "$(uname -s)" != Linux ]; then
  echo "Roster's scripts need Linux. On $(uname -s), run a cluster in containers:" >&2
  echo "  docker compose -f cluster/docker-compose.yml up --build" >&2
  # Don't close the terminal of somebody who has sourced this file.
  case $- in *i*) return 1 ;; *) exit 1 ;; esac
fi

ROSTER_ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
ROSTER_CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/roster

# locked_version CRATE: prints the crate's version in Cargo.lock.
locked_version() { sed -n '/^name = "'"$1"'"$/{n;s/^version = "\(.*\)"$/\1/p}' "$ROSTER_ROOT/Cargo.lock"; }

# Build outside the checkout, so that a fresh clone doesn't have to rebuild all dependencies.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${ROSTER_TARGET_DIR:-$ROSTER_CACHE/target}}

# All build profiles share one RocksDB library. Its directory name includes a checksum of scripts/rocksdb and of the C++
# compiler's version, so changing either triggers a rebuild. `|| true` allows for a compiler that isn't installed yet.
ROCKSDB_SYS_VERSION=$(locked_version librocksdb-sys)
ROCKSDB_BUILD=$({ cat "$ROSTER_ROOT/scripts/rocksdb"; "${CXX:-g++}" --version 2>/dev/null || true; } | cksum | cut -d' ' -f1)
export ROCKSDB_LIB_DIR=$ROSTER_CACHE/rocksdb-$ROCKSDB_SYS_VERSION-$ROCKSDB_BUILD ROCKSDB_STATIC=1

# rustup installs cargo here, but shells opened before the installation don't have it in their PATH.
case ":$PATH:" in
  *":$HOME/.cargo/bin:"*) ;;
  *) PATH=$HOME/.cargo/bin:$PATH ;;
esac

ROSTER_BIN=${ROSTER_BIN:-$ROSTER_ROOT/bin/roster}
ROSTER_VENV=$ROSTER_CACHE/python
ROSTER_PYTHON=$ROSTER_VENV/bin/python
ROSTER_OLD_VENV=$ROSTER_CACHE/python-old

# has_custom_binary: succeeds if the caller has chosen a binary with ROSTER_BIN.
has_custom_binary() { [ "$ROSTER_BIN" != "$ROSTER_ROOT/bin/roster" ]; }
# ensure_binary [OPTION]: runs scripts/build, unless the caller has chosen a binary.
ensure_binary() { has_custom_binary || "$ROSTER_ROOT/scripts/build" "$@"; }
# with_test_compiler COMMAND…: runs a command that compiles tests. The caller's own wrapper, such as sccache, wins.
with_test_compiler() { RUSTC_WRAPPER=${RUSTC_WRAPPER-$ROSTER_ROOT/scripts/lib/rustc-for-tests} "$@"; }

export PATH ROSTER_ROOT ROSTER_CACHE ROSTER_BIN ROSTER_VENV ROSTER_PYTHON ROSTER_OLD_VENV
