# Builds the Compose cluster's image from this checkout's binary.
#
# build_image NAME WORK_DIR   builds the image, using WORK_DIR for temporary files; if the base image is unavailable,
#                             prints the reason and exits with STAGE_SKIPPED
#
# Builds the Dockerfile's `runtime` stage. The base image, debian:12-slim, is pulled from a registry, or created with
# debootstrap if no registry is reachable. The binary is linked against the host's glibc. If it needs a newer glibc than
# Debian 12 has, the base is Debian 13. If that is too old as well, the `final` stage is built from source instead.
#
# Source env.sh and say.sh before this file, and call build_image from the repository root.

IMAGE_BASE=debian:12-slim
IMAGE_DEBIAN_RELEASE=bookworm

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

# choose_base_image BINARY: selects the oldest base image whose glibc runs BINARY, or fails if there is none.
choose_base_image() {
  local glibc_minor
  glibc_minor=$(LC_ALL=C grep -aoE 'GLIBC_2\.[0-9]+' "$1" | cut -d. -f2 | sort -n | tail -n 1)
  ((glibc_minor <= 41)) || return 1
  ((glibc_minor <= 36)) || IMAGE_BASE=debian:13-slim IMAGE_DEBIAN_RELEASE=trixie
}

build_image() {
  local name=$1 work_dir=$2 context=$2/context
  if ! choose_base_image "$ROSTER_BIN"; then
    ensure_base_image "$work_dir"
    say "building from source: the binary needs a newer glibc than Debian's images have"
    run_logged "$work_dir/output" docker build -f cluster/Dockerfile --target final -t "$name" .
    return
  fi
  ensure_base_image "$work_dir"
  install -D "$ROSTER_BIN" "$context/dist/roster"
  cp LICENSE cluster/Dockerfile "$context"
  run_logged "$work_dir/output" docker build --build-arg "BASE=$IMAGE_BASE" --target runtime -t "$name" "$context"
}
