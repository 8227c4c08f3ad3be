# The stages of scripts/test, in the order in which they run. The function `stage_NAME` runs one in the repository's root.
#
# A stage of the default tier uses fixed seeds, asserts no rate or latency, and needs only `scripts/setup --test`.
# shellcheck shell=bash

STAGES=()
declare -A STAGE_TIER=() STAGE_MINUTES=() STAGE_DESCRIPTION=()

# define_stage NAME TIER MINUTES DESCRIPTION
define_stage() {
  STAGES+=("$1")
  STAGE_TIER[$1]=$2 STAGE_MINUTES[$1]=$3 STAGE_DESCRIPTION[$1]=$4
}

list_stages() {
  local name
  printf '%-18s %-8s %7s  %s\n' STAGE TIER MINUTES TESTS
  for name in "${STAGES[@]}"; do
    printf '%-18s %-8s %7s  %s\n' "$name" "${STAGE_TIER[$name]}" "${STAGE_MINUTES[$name]}" "${STAGE_DESCRIPTION[$name]}"
  done
}

# stages_of_tier TIER: prints the names of the stages. The full tier includes the default tier.
stages_of_tier() {
  local name
  for name in "${STAGES[@]}"; do
    if [ "$1" = full ] || [ "${STAGE_TIER[$name]}" = default ]; then echo "$name"; fi
  done
}

# failed_or_skipped_tests LOG: prints the lines of a stage's output that name such tests.
failed_or_skipped_tests() {
  sed 's/\x1b\[[0-9;]*m//g; s/^ *//' "$1" | grep -aE '\b(FAIL|FAILED|SKIP|SKIPPED)\b|^(TIMEOUT |ERROR |SIG[A-Z]+ \[)' |
    grep -avE '^(<==|test )' | cut -c 1-300 | awk '!seen[$0]++'
}

python_in_tests() { PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 PYTHONPATH=$ROSTER_ROOT/tests "$ROSTER_PYTHON" "$@"; }
run_pytest() { python_in_tests -m pytest "$@"; }

# The default tier.

define_stage lints default 1 "rustfmt, clippy, ruff, mypy and shellcheck"
stage_lints() { scripts/check --lints; }

define_stage rust default 3 "the Rust tests that aren't ignored"
stage_rust() { scripts/check --tests; }

define_stage python default 4 "earlier releases, slow and lost disks, the client libraries, the adapters, and the test tools"
stage_python() { run_pytest -m 'not full' tests; }

define_stage readme default 1 "the README's examples"
stage_readme() { scripts/test-readme; }

define_stage protocols default 1 "the core of each protocol, with other people's clients"
stage_protocols() {
  local result=0 suite checks
  while read -r suite checks; do
    # shellcheck disable=SC2086 # One argument for each check.
    python_in_tests -m "$suite" --only $checks </dev/null || result=1
  done <<CHECKS
prove              registration-is-visible-on-all-nodes watch-resumes-on-another-node every-rpc-works-on-every-node
clients.http       curl-examples reads writes-instances streams-resume connect-json
clients.xds        targets envoy-http1
clients.consul     register discover read-own-writes
clients.dns        names dig
clients.etcd       keys-put-get-delete keys-transactions leases-revoke watches-prefix mounts-both-directions
clients.keys       kv-values lock-with-etcdctl examples
clients.redis      hashes sorted-sets redis-cli
clients.zookeeper  nodes watches-kazoo
clients.protocols  examples restore-stopped-agent slow-link
CHECKS
  return "$result"
}

define_stage faults default 2 "a killed leader, a partition and a power cut, with real processes"
stage_faults() { scripts/faults --seed 1 --untimed --only kill-leader isolate-leader power-cut-all; }

define_stage compose default 1 "the Compose cluster with a killed leader"
stage_compose() { scripts/compose-test --quick; }

define_stage simulation default 1 "six simulated clusters, two of them with membership changes"
stage_simulation() { scripts/simulate --first 1 --seeds 4 && scripts/simulate --first 1 --seeds 2 --members; }

# The full tier.

define_stage other-builds full 8 "rustdoc, the library without the server, the benchmarks and the fuzzers compile"
stage_other_builds() { scripts/check --other-builds; }

define_stage rust-full full 6 "the ignored Rust tests: floods, latencies, mutations and regression seeds"
stage_rust_full() { scripts/check --ignored-tests; }

define_stage prove full 18 "each guarantee from end to end, and the runbooks for Compose"
stage_prove() { scripts/prove; }

define_stage admission full 4 "floods and bursts at nodes with 8 threads"
stage_admission() { scripts/prove --threads 8 --only overload burst security-burst security-queued; }

define_stage clients full 12 "all checks of the protocols and the web UI"
stage_clients() { scripts/test-clients; }

define_stage integrations full 1 "Prometheus, HAProxy, Caddy, systemd and Docker"
stage_integrations() { scripts/test-clients integrations; }

define_stage programs full 22 "programs for Consul, etcd, ZooKeeper and Eureka; imports; comparisons with the originals"
stage_programs() { run_pytest -m full tests/programs; }

define_stage datacenters full 8 "two linked clusters: each interface, failover under load, and a bad link"
stage_datacenters() { run_pytest -m full tests/datacenters; }

define_stage kubernetes full 6 "the Helm chart, with a real API server and controller manager"
stage_kubernetes() { run_pytest -m full tests/kubernetes; }

define_stage runbooks full 2 "the runbooks, and a day of operations under load"
stage_runbooks() { scripts/test-runbooks && scripts/day-in-the-life; }

define_stage stubs full 3 "the Python and Go examples with plain stubs, while nodes fail"
stage_stubs() { run_pytest -m full tests/stubs; }

define_stage demos full 1 "both demos"
stage_demos() { scripts/demo && scripts/demo-clients; }

define_stage upgrade full 2 "upgrades from earlier releases, and a rollback"
stage_upgrade() { run_pytest -m full tests/releases; }

define_stage resilience full 7 "slow disks and links with their time limits, and repairs that must not happen"
stage_resilience() { run_pytest -m full tests/resilience; }

define_stage libraries full 15 "the client libraries: time limits, installations and the example application"
stage_libraries() { run_pytest -m full tests/libraries; }

define_stage leaks full 4 "each call of each protocol leaves nothing behind, however it ends"
stage_leaks() { run_pytest -m full tests/leaks; }

define_stage scenarios full 10 "19 fault scenarios, with their time limits"
stage_scenarios() {
  scripts/faults --seed 1 --only kill-leader pause-leader-long isolate-leader-long freeze-leader power-cut-all \
    sync-error snapshots rolled-back torn-and-flipped kill-all-quiet late-member stragglers full-disks unread-log \
    replace-disk grow shrink move-all remove-leader
}

define_stage mass-expiry full 1 "the rate at which 100,000 leases expire"
stage_mass_expiry() { scripts/faults --seed 1 --only expiry-storm; }

define_stage random-faults full 4 "overlapping random faults"
# This seed cuts the power right after it has filled the disks.
stage_random_faults() { scripts/faults --seed 859958104 --minutes 3.5; }

define_stage compose-faults full 3 "killed, paused, disconnected and wiped containers"
stage_compose_faults() { scripts/compose-test --faults --seed 1; }

define_stage simulation-full full 12 "130 simulated clusters, 30 of them with membership changes"
stage_simulation_full() { scripts/simulate --first 1 --seeds 100 && scripts/simulate --first 1 --seeds 30 --members; }

define_stage crash-points full 3 "crashes during snapshots and purges; the injected bugs compile"
stage_crash_points() { scripts/faults --injected-bugs --harness crash; }

define_stage cargo-install full 12 "cargo install from a git URL, and a project that uses roster-client"
stage_cargo_install() { run_pytest tests/install/test_cargo.py; }

define_stage image full 15 "docker compose up --build, and what an edit compiles again"
stage_image() {
  if ! docker info >/dev/null 2>&1; then
    say_error "SKIPPED: the build from source needs a Docker daemon"
    return "$STAGE_SKIPPED"
  fi
  run_pytest tests/install/test_compose.py
}

define_stage packages full 8 "the tarball, the Debian package and the wheel, each in an empty container"
stage_packages() {
  run_pytest tests/install/test_packages.py || return
  # Without a given binary, the script links the release build again, so that it runs on older systems.
  if [ "$ROSTER_BIN" != "$CARGO_TARGET_DIR/release/roster" ]; then
    say_error "SKIPPED: the portable binary needs --full"
  elif [ "$(getconf GNU_LIBC_VERSION | cut -d. -f2)" -gt 36 ]; then
    say_error "SKIPPED: the portable binary needs glibc 2.36 or older, as in Debian 12"
  else
    env -u ROSTER_BIN scripts/package
  fi
}

define_stage workflow full 1 "actionlint on the GitHub Actions workflow"
stage_workflow() {
  local PATH=$PATH:$ROSTER_CACHE/actionlint/bin
  if ! command -v actionlint >/dev/null; then
    say_error "SKIPPED: actionlint is missing; install it, or install micromamba and run scripts/setup --full"
    return "$STAGE_SKIPPED"
  fi
  actionlint .github/workflows/*.yml
}
