# Builds the Compose cluster's image from this checkout's binary.
#
# make_image NAME WORK   builds the image; WORK is a directory for temporary files. If this machine can't, prints
#                        the reason and exits with STAGE_SKIPPED
#
# Builds the Dockerfile's `runtime` stage. The base image, debian:12-slim, is pulled from a registry, or created with
# debootstrap if no registry is reachable. The binary is linked against the host's glibc. If it needs a newer glibc than
# Debian 12 has, the `final` stage is built from source instead.
#
# Source env.sh and say.sh before this file, and run it in the checkout.

IMAGE_BASE=debian:12-slim
IMAGE_RELEASE=bookworm
IMAGE_RELEASE_LIBC=2.36

image_quietly() {
  local output=$1
  shift
  "$@" >"$output" 2>&1 || {
    tail -n 30 "$output" >&2
    die "FAIL $*"
  }
}

make_base_image() {
  local work=$1
  docker image inspect "$IMAGE_BASE" >/dev/null 2>&1 && return
  docker pull -q "$IMAGE_BASE" >/dev/null 2>&1 && return
  if ! command -v debootstrap >/dev/null || [ "$(id -u)" -ne 0 ]; then
    complain "SKIPPED: compose: $IMAGE_BASE can't be pulled, and creating it needs root and debootstrap"
    exit "$STAGE_SKIPPED"
  fi
  say "creating $IMAGE_BASE with debootstrap, about half a minute"
  image_quietly "$work/output" debootstrap --variant=minbase "$IMAGE_RELEASE" "$work/base"
  # An image needs neither package lists nor caches.
  rm -rf "$work/base/var/lib/apt/lists/"* "$work/base/var/cache/apt/"*
  tar -C "$work/base" --numeric-owner -c . | docker import - "$IMAGE_BASE" >/dev/null || die "FAIL docker import $IMAGE_BASE"
  rm -rf "$work/base"
}

make_image() {
  local name=$1 work=$2 needed
  make_base_image "$work"
  needed=$(grep -aoE 'GLIBC_2\.[0-9]+' "$ROSTER_BIN" | sed 's/GLIBC_//' | sort -uV | tail -n 1)
  mkdir -p dist
  if [ "$(printf '%s\n%s\n' "$needed" "$IMAGE_RELEASE_LIBC" | sort -V | tail -n 1)" != "$IMAGE_RELEASE_LIBC" ]; then
    say "this binary needs glibc $needed, but $IMAGE_BASE has $IMAGE_RELEASE_LIBC: building from source in the image"
    image_quietly "$work/output" docker build -f cluster/Dockerfile --target final -t "$name" .
    return
  fi
  install -m 0755 "$ROSTER_BIN" dist/roster
  image_quietly "$work/output" docker build -f cluster/Dockerfile --target runtime -t "$name" .
}
