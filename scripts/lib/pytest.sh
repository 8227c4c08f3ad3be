# Runs the Python tests. Source env.sh before this file.
# shellcheck shell=bash

# run_pytest ARGUMENT…: runs tests one after the other.
run_pytest() {
  # The tests write no bytecode, so each of their programs would compile the library again.
  "$ROSTER_PYTHON" -m compileall -q "$ROSTER_ROOT/clients/python/src"
  # grpcio would print each handshake that a test expects to fail.
  GRPC_VERBOSITY=${GRPC_VERBOSITY:-ERROR} PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 PYTHONPATH=$ROSTER_ROOT/tests \
    "$ROSTER_PYTHON" -m pytest -c "$ROSTER_ROOT/tests/pytest.ini" "$@"
}

# run_pytest_side_by_side ARGUMENT…: gives each file to one of several workers. Most tests wait for timers, so there are
# more workers than cores. tests/plugins/throttle.py holds them back while the cores are busy.
run_pytest_side_by_side() {
  run_pytest --numprocesses "${ROSTER_TEST_WORKERS:-6}" --dist loadfile --no-loadscope-reorder --max-worker-restart 0 "$@"
}

# run_checks ARGUMENT…: prints a line for each test, or with --list only its name.
run_checks() {
  if [[ " $* " = *" --list "* ]]; then run_pytest "$@" -qq; else run_pytest "$@" --verbose; fi
}
