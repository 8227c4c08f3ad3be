# Builds the Compose cluster's image from this checkout's binary.
#
# build_image NAME WORK_DIR   builds the image, using WORK_DIR for temporary files; if the base image is unavailable,
#                             prints the reason and exits with STAGE_SKIPPED
#
# Builds the Dockerfile's `runtime` stage. The base image, debian:12-slim, is pulled from a registry, or created with
# debootstrap if no registry is reachable. The binary is linked against the host's glibc. If it needs a newer glibc than
# Debian 12 has, the `final` stage is built from source instead.
#
# Source env.sh and say.sh before this file, and call build_image from the repository root.

IMAGE_BASE=debian:12-slim
IMAGE_DEBIAN_RELEASE=bookworm
IMAGE_GLIBC_VERSION=2.36

run_logged() {
  local output=$1
  shift
  "$@" >"$output" 2>&1 || {
    tail -n 30 "$output" >&2
    die "FAIL $*"
  }
}

ensure_base_image() {
  local work_dir=$1
  docker image inspect "$IMAGE_BASE" >/dev/null 2>&1 && return
  docker pull -q "$IMAGE_BASE" >/dev/null 2>&1 && return
  if ! command -v debootstrap >/dev/null || [ "$(id -u)" -ne 0 ]; then
    say_error "SKIPPED: compose: $IMAGE_BASE can't be pulled, and creating it needs root and debootstrap"
    exit "$STAGE_SKIPPED"
  fi
  say "creating $IMAGE_BASE with debootstrap (takes about 30 s)"
  run_logged "$work_dir/output" debootstrap --variant=minbase "$IMAGE_DEBIAN_RELEASE" "$work_dir/base"
  # Remove apt's package lists and caches to keep the image small.
  rm -rf "$work_dir/base/var/lib/apt/lists/"* "$work_dir/base/var/cache/apt/"*
  tar -C "$work_dir/base" --numeric-owner -c . | docker import - "$IMAGE_BASE" >/dev/null ||
    die "FAIL docker import $IMAGE_BASE"
  rm -rf "$work_dir/base"
}

build_image() {
  local name=$1 work_dir=$2 required_glibc
  ensure_base_image "$work_dir"
  required_glibc=$(grep -aoE 'GLIBC_2\.[0-9]+' "$ROSTER_BIN" | sed 's/GLIBC_//' | sort -uV | tail -n 1)
  mkdir -p dist
  if [ "$(printf '%s\n%s\n' "$required_glibc" "$IMAGE_GLIBC_VERSION" | sort -V | tail -n 1)" \
    != "$IMAGE_GLIBC_VERSION" ]; then
    say "building from source: the binary needs glibc $required_glibc, but $IMAGE_BASE has $IMAGE_GLIBC_VERSION"
    run_logged "$work_dir/output" docker build -f cluster/Dockerfile --target final -t "$name" .
    return
  fi
  install -m 0755 "$ROSTER_BIN" dist/roster
  run_logged "$work_dir/output" docker build -f cluster/Dockerfile --target runtime -t "$name" .
}
