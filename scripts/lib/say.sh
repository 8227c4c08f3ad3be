# Functions for printing messages and running timed stages.

# Only use colours if stdout is a terminal.
if [ -t 1 ]; then
  SAY_BOLD=$'\e[1m' SAY_DIM=$'\e[2m' SAY_RED=$'\e[31m' SAY_END=$'\e[0m'
else
  SAY_BOLD='' SAY_DIM='' SAY_RED='' SAY_END=''
fi

# The interval between progress messages during a long stage.
SAY_PROGRESS_INTERVAL_S=60

say() { printf '%s\n' "$*"; }
say_note() { printf '%s%s%s\n' "$SAY_DIM" "$*" "$SAY_END"; }
say_error() { printf '%s%s%s\n' "$SAY_RED" "$*" "$SAY_END" >&2; }
die() {
  say_error "$*"
  exit 1
}

# usage: prints the comment at the top of the running script. The path is resolved now, before the script changes its
# directory.
SAY_SCRIPT=$(realpath -m -- "$0")
usage() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "$SAY_SCRIPT"; }

# The exit code of a stage that can't run on this machine. The stage must print the reason first.
STAGE_SKIPPED=77

# format_duration SECONDS: prints a duration, such as "2 min 5 s"
format_duration() {
  if [ "$1" -ge 60 ]; then
    printf '%d min %d s' $(($1 / 60)) $(($1 % 60))
  else
    printf '%d s' "$1"
  fi
}

# stage NAME EXPECTED COMMAND...: runs COMMAND as a named stage and prints its expected and actual duration. Returns
# the command's exit code.
stage() {
  local name=$1 expected=$2 start_s=$SECONDS progress_pid result=0
  shift 2
  printf '\n%s==> %s%s (expected: %s)\n' "$SAY_BOLD" "$name" "$SAY_END" "$expected"
  (
    # Kill `sleep` when this subshell is terminated. Redirect its output so that it can't keep a stdout pipe open.
    trap 'kill "$sleep_pid" 2>/dev/null; exit 0' TERM
    while :; do
      sleep "$SAY_PROGRESS_INTERVAL_S" >/dev/null 2>&1 &
      sleep_pid=$!
      wait "$sleep_pid"
      # Ctrl-C doesn't reach background processes, so check whether the parent script is still running.
      kill -0 $$ 2>/dev/null || exit 0
      say_note "... $name: $(format_duration $((SECONDS - start_s))) so far (expected: $expected)"
    done
  ) 2>/dev/null &
  progress_pid=$!
  "$@" || result=$?
  kill "$progress_pid" 2>/dev/null || true
  wait "$progress_pid" 2>/dev/null || true
  if [ "$result" -eq 0 ]; then
    printf '%s<== %s: done in %s%s\n' "$SAY_BOLD" "$name" "$(format_duration $((SECONDS - start_s)))" "$SAY_END"
  elif [ "$result" -eq "$STAGE_SKIPPED" ]; then
    say_error "<== $name: SKIPPED"
  else
    say_error "<== $name: FAILED (exit code $result) after $(format_duration $((SECONDS - start_s)))"
  fi
  return "$result"
}
