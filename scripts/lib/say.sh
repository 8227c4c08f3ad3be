# Functions that print messages, and that run stages and measure how long they take.

# Colours are for terminals only.
if [ -t 1 ]; then
  SAY_BOLD=$'\e[1m' SAY_DIM=$'\e[2m' SAY_RED=$'\e[31m' SAY_END=$'\e[0m'
else
  SAY_BOLD='' SAY_DIM='' SAY_RED='' SAY_END=''
fi

# The interval at which a long stage prints that it is still running.
SAY_STILL_AT_IT_EVERY_S=60

say() { printf '%s\n' "$*"; }
say_note() { printf '%s%s%s\n' "$SAY_DIM" "$*" "$SAY_END"; }
complain() { printf '%s%s%s\n' "$SAY_RED" "$*" "$SAY_END" >&2; }
die() {
  complain "$*"
  exit 1
}

# usage: prints the comment at the top of the running script. The path is resolved now, before the script changes its
# directory.
SAY_SCRIPT=$(realpath -m -- "$0")
usage() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "$SAY_SCRIPT"; }

# The exit code of a stage that can't run on this machine. It must have printed the reason.
STAGE_SKIPPED=77

# span SECONDS: prints a duration, such as "2 min 5 s"
span() {
  if [ "$1" -ge 60 ]; then
    printf '%d min %d s' $(($1 / 60)) $(($1 % 60))
  else
    printf '%d s' "$1"
  fi
}

# stage NAME EXPECTED COMMAND...: runs a stage, and prints its expected and its actual duration. Returns the exit code
# of the command.
stage() {
  local name=$1 expected=$2 began=$SECONDS watcher result=0
  shift 2
  printf '\n%s==> %s%s (expected: %s)\n' "$SAY_BOLD" "$name" "$SAY_END" "$expected"
  (
    # The sleep must not outlive this subshell, or keep the output open for a process that reads it through a pipe.
    trap 'kill "$sleeper" 2>/dev/null; exit 0' TERM
    while :; do
      sleep "$SAY_STILL_AT_IT_EVERY_S" >/dev/null 2>&1 &
      sleeper=$!
      wait "$sleeper"
      # Ctrl-C doesn't reach background processes, so this one checks whether the script still runs.
      kill -0 $$ 2>/dev/null || exit 0
      say_note "... $name: $(span $((SECONDS - began))) so far (expected: $expected)"
    done
  ) 2>/dev/null &
  watcher=$!
  "$@" || result=$?
  kill "$watcher" 2>/dev/null || true
  wait "$watcher" 2>/dev/null || true
  if [ "$result" -eq 0 ]; then
    printf '%s<== %s: done in %s%s\n' "$SAY_BOLD" "$name" "$(span $((SECONDS - began)))" "$SAY_END"
  elif [ "$result" -eq "$STAGE_SKIPPED" ]; then
    complain "<== $name: SKIPPED"
  else
    complain "<== $name: FAILED (exit code $result) after $(span $((SECONDS - began)))"
  fi
  return "$result"
}
