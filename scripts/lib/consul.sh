# shellcheck shell=bash
# Fetches conda-forge's build of Consul into the cache.

# consul_binary: prints the path of Consul, or fails if it can't be installed. Messages go to standard error.
consul_binary() {
  local dir=$ROSTER_CACHE/consul
  if [ ! -x "$dir/bin/consul" ]; then
    command -v micromamba >/dev/null || return 1
    say_note "downloading Consul from conda-forge ..." >&2
    micromamba create -q -y -p "$dir" -c conda-forge consul >&2 || return 1
  fi
  printf '%s\n' "$dir/bin/consul"
}
