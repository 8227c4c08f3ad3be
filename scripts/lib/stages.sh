# The stages of scripts/test, in their order within each lane. They run in the repository's root. See runs.sh.
#
# A stage of the default tier uses fixed seeds, asserts no rate or latency, and needs only `scripts/setup --test`.
# shellcheck shell=bash
. "$ROSTER_ROOT/scripts/lib/pytest.sh"

PYTEST_FOUND_NO_TESTS=5

# The reports have the wall and CPU time of each test.
pytest_side_by_side() { run_pytest_side_by_side --junit-xml="$STAGE_RECORD.xml" "$@"; }
pytest_alone() { run_pytest --junit-xml="$STAGE_RECORD.alone.xml" "$@"; }

# pytest_all PATH…: runs the tests that aren't timed side by side, and then the others.
pytest_all() {
  local result=0
  pytest_side_by_side -m 'not timed' "$@" || result=$?
  pytest_alone -m timed "$@" || [ $? -eq "$PYTEST_FOUND_NO_TESTS" ] || result=1
  return "$result"
}

# Otherwise a test would build it, and take the cores from the tests beside it. If the build fails, so does that test.
build_last_release() { scripts/build-release 62c64fe1 >/dev/null || true; }

# Side by side. Each stage of the lane `suites` needs both cores, so these stages take turns.

define_stage python default suites 3 "the core of each protocol, earlier releases, lost disks, the libraries, the tools"
stage_python() { pytest_side_by_side -m 'not full' tests; }

define_stage rust default,behaviour suites 3 "the Rust tests that aren't ignored"
stage_rust() { scripts/check --tests; }

define_stage python-full behaviour suites 36 "all Python tests that aren't timed, except those of installation"
stage_python_full() { build_last_release; pytest_side_by_side -m 'not timed' tests --ignore=tests/install; }

# In the lane `idle`, a slow machine would starve these tests until nextest's timeout.
define_stage rust-slow behaviour suites 4 "the ignored Rust tests that only compute: mutations, damaged logs and regression seeds"
stage_rust_slow() { scripts/check --slow-tests; }

define_stage faults default,shipping processes 2 "a killed leader and a partition, with real processes"
stage_faults() { scripts/faults --seed 1 --untimed --only kill-leader isolate-leader; }

define_stage readme default,behaviour processes 1 "the README's examples"
stage_readme() { scripts/test-readme; }

define_stage power-cut behaviour processes 1 "all nodes lose their power, and no acknowledged write"
stage_power_cut() { scripts/faults --seed 1 --untimed --only power-cut-all; }

define_stage compose default,shipping processes 1 "the Compose cluster with a killed leader"
stage_compose() { scripts/compose-test --quick; }

define_stage simulation default,behaviour idle 2 "three simulated clusters, one of them with membership changes"
stage_simulation() { scripts/simulate --first 1 --seeds 2 && scripts/simulate --first 1 --seeds 1 --members; }

define_stage lints default,behaviour idle 1 "rustfmt, clippy, ruff, mypy, shellcheck and Biome"
stage_lints() { scripts/check --lints; }

define_stage other-builds shipping idle 2 "rustdoc, the library without the server, the benchmarks and the fuzzers"
stage_other_builds() { scripts/check --other-builds; }

define_stage crash-points shipping idle 3 "crashes during snapshots and purges; the injected bugs compile"
stage_crash_points() { scripts/faults --injected-bugs --harness crash; }

define_stage workflow behaviour idle 1 "actionlint on the GitHub Actions workflow"
stage_workflow() {
  local PATH=$PATH:$ROSTER_CACHE/actionlint/bin
  if ! command -v actionlint >/dev/null; then
    say_error "SKIPPED: actionlint is missing; install it, or install micromamba and run scripts/setup --full"
    return "$STAGE_SKIPPED"
  fi
  actionlint .github/workflows/*.yml
}

define_stage protocols shipping suites 1 "the core of each protocol, with other people's clients"
stage_protocols() { pytest_side_by_side -m 'not full' tests/prove tests/clients; }

define_stage hardening shipping suites 1 "the binary has no fault injection, and needs no root"
stage_hardening() { pytest_alone tests/prove/security.py --only security-no-fault-injection security-read-only-root; }

define_stage upgrade shipping suites 3 "the data of all releases, the upgrade from the last one, and a rollback"
stage_upgrade() { build_last_release; pytest_side_by_side -m 'not timed' tests/releases; }

define_stage packages shipping processes 6 "each package in an empty container, and each shipped setup without credentials"
stage_packages() {
  pytest_alone tests/install/test_packages.py tests/install/test_setups.py || return
  if [ "$RUN_BUILD" != portable ]; then
    say_error "SKIPPED: the portable binary needs --shipping"
  elif [ -z "$RUN_BINARY" ] && [ "$(getconf GNU_LIBC_VERSION | cut -d. -f2)" -gt 36 ]; then
    say_error "SKIPPED: the portable binary needs glibc 2.36 or older, as in Debian 12"
  else
    scripts/package --portable && still_holds_packages
  fi
}
still_holds_packages() { tar -xOf dist/roster-*.tar.xz --wildcards '*/roster' | cmp - "$ROSTER_BIN"; }

define_stage cargo-install shipping idle 8 "cargo install from a git URL, and a project that uses roster-client"
stage_cargo_install() { pytest_alone tests/install/test_cargo.py; }

define_stage image shipping processes 15 "docker compose up --build, and what an edit compiles again"
stage_image() {
  if ! docker info >/dev/null 2>&1; then
    say_error "SKIPPED: the build from source needs a Docker daemon"
    return "$STAGE_SKIPPED"
  fi
  pytest_alone tests/install/test_compose.py
}

# Alone, because they assert times.

define_stage python-timed behaviour alone 5 "the Python tests that assert a time but mostly wait, three files at a time"
stage_python_timed() { ROSTER_TEST_WORKERS=3 pytest_side_by_side -m 'timed and not alone' tests; }

define_stage python-alone behaviour alone 11 "the Python tests that flood a node or start containers"
stage_python_alone() { pytest_alone -m alone tests --deselect prove/tools.py::compose-cluster-works; }

define_stage rust-full behaviour alone 5 "the other ignored Rust tests: floods and latencies"
stage_rust_full() { scripts/check --timed-tests; }

define_stage demos shipping alone 2 "both demos, and a day of operations under load"
stage_demos() { scripts/demo && scripts/demo-clients && scripts/day-in-the-life; }

define_stage scenarios behaviour alone 2 "a killed and an isolated leader, with their time limits"
stage_scenarios() { scripts/faults --seed 1 --only kill-leader isolate-leader-long; }

define_stage more-scenarios shipping alone 12 "17 more fault scenarios, with their time limits"
# On a busy machine, the nodes of `unread-log` write too little to fill their pipes.
stage_more_scenarios() {
  scripts/faults --seed 1 --only power-cut-all sync-error rolled-back torn-and-flipped kill-all-quiet late-member \
    stragglers grow shrink move-all remove-leader snapshots full-disks pause-leader-long freeze-leader replace-disk \
    unread-log
}

define_stage random-faults shipping alone 4 "overlapping random faults, with their time limits"
# This seed cuts the power right after it has filled the disks.
stage_random_faults() { scripts/faults --seed 859958104 --minutes 3.5; }

define_stage compose-full shipping alone 1 "the Compose cluster survives a killed leader and a restart"
stage_compose_full() { pytest_alone tests/prove/tools.py --only compose-cluster-works; }

define_stage compose-faults shipping alone 3 "killed, paused, disconnected and wiped containers"
stage_compose_faults() { scripts/compose-test --faults --seed 1; }

define_stage admission shipping alone 2 "floods and bursts at nodes with 8 threads"
stage_admission() { pytest_alone tests/prove --threads 8 --only overload burst security-burst security-queued; }

define_stage mass-expiry shipping alone 1 "the rate at which 100,000 leases expire"
stage_mass_expiry() { scripts/faults --seed 1 --only expiry-storm; }

# These stages only run Rust programs that read no page and no Python file. Every other path counts, so a new one does too.
ignore_paths '^(docs|clients)/|[.]md$|^tests/.*[.]py$' rust-slow rust-full simulation crash-points \
  faults power-cut {,more-}scenarios random-faults mass-expiry

# Other selections of the Python tests, which run only if they are named.

define_stage prove - alone 12 "each guarantee from end to end, and the runbooks for Compose"
stage_prove() { pytest_all tests/prove; }

define_stage clients - alone 6 "all checks of the protocols and the web UI"
stage_clients() { pytest_all tests/clients --ignore=tests/clients/integrations.py; }

define_stage integrations - alone 1 "Prometheus, HAProxy, Caddy, systemd and Docker"
stage_integrations() { pytest_alone tests/clients/integrations.py; }

define_stage programs - alone 6 "programs for Consul, etcd, ZooKeeper and Eureka; imports; comparisons with the originals"
stage_programs() { pytest_all tests/programs; }

define_stage datacenters - alone 4 "two linked clusters: each interface, failover under load, and a bad link"
stage_datacenters() { pytest_all tests/datacenters; }

define_stage kubernetes - alone 6 "the Helm chart, with a real API server and controller manager"
stage_kubernetes() { pytest_all tests/kubernetes; }

define_stage runbooks - alone 2 "the runbooks, and a day of operations under load"
stage_runbooks() { pytest_alone tests/manual && scripts/day-in-the-life; }

define_stage stubs - alone 3 "the Python, Go and Java examples with plain stubs, while nodes fail"
stage_stubs() { pytest_alone tests/stubs; }

define_stage resilience - alone 7 "slow disks and links with their time limits, and repairs that must not happen"
stage_resilience() { pytest_all tests/resilience; }

define_stage libraries - alone 8 "the client libraries: time limits, installations and the example application"
stage_libraries() { pytest_all tests/libraries; }

define_stage leaks - alone 3 "each call of each protocol leaves nothing behind, however it ends"
stage_leaks() { pytest_all tests/leaks; }
