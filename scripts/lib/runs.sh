# Runs stages for scripts/test, and keeps their logs and results in directories that are named after the tested files.
#
# The stages of a lane run one after the other, and the lanes side by side. The lane `idle` has the lowest priority. The
# lane `alone` starts when all others have ended.
# shellcheck shell=bash

STAGES=()
declare -A STAGE_TIERS=() STAGE_LANE=() STAGE_MINUTES=() STAGE_DESCRIPTION=() STAGE_IGNORES=() STAGE_HASH=()
RUN_RESUMES=no RUN_IS_STRICT=no RUN_JOBS=() RUN_SUMMARY=()
declare -A RUN_COUNTS=([passed]=0 [FAILED]=0 [SKIPPED]=0)
RUN_KEPT_DAYS=14

# define_stage NAME TIERS LANE MINUTES DESCRIPTION: the function `stage_NAME` runs the stage. Commas separate the tiers.
# If the stage leaves files for later use, the function `still_holds_NAME` checks them before the stage is resumed.
define_stage() {
  STAGES+=("$1")
  STAGE_TIERS[$1]=$2 STAGE_LANE[$1]=$3 STAGE_MINUTES[$1]=$4 STAGE_DESCRIPTION[$1]=$5
}

# ignore_paths REGEX STAGE…: declares that the stages read no matching path, so that their results outlast its edits.
ignore_paths() {
  local name
  for name in "${@:2}"; do STAGE_IGNORES[$name]=$1; done
}

list_stages() {
  local name
  printf '%-20s %-18s %7s  %s\n' STAGE TIERS MINUTES TESTS
  for name in "${STAGES[@]}"; do
    printf '%-20s %-18s %7s  %s\n' "$name" "${STAGE_TIERS[$name]}" "${STAGE_MINUTES[$name]}" "${STAGE_DESCRIPTION[$name]}"
  done
}

# is_in_tier TIER STAGE
is_in_tier() { [[ ,${STAGE_TIERS[$2]}, = *,$1,* ]]; }

stages_of_tier() {
  local name
  for name in "${STAGES[@]}"; do
    if is_in_tier "$1" "$name"; then echo "$name"; fi
  done
}

# start_job COMMAND…: runs a command in the background, in a process group that `stop_jobs` can end.
start_job() {
  set -m
  (set +m; "$@") </dev/null &
  set +m
  RUN_JOBS+=($!)
}

wait_for_jobs() {
  local job
  for job in "${RUN_JOBS[@]}"; do wait "$job"; done
  RUN_JOBS=()
}

stop_jobs() {
  local job
  for job in "${RUN_JOBS[@]}"; do kill -TERM -- "-$job" 2>/dev/null || true; done
}

# Lists the files that git doesn't ignore, each as its hash, a tab and its path. Then lists the compiler's version, the
# hash of a binary that the caller has chosen, and the variables that change what is tested.
list_inputs() {
  local -x GIT_DIR GIT_WORK_TREE=$ROSTER_ROOT GIT_INDEX_FILE
  # An empty repository also serves an unpacked archive.
  GIT_DIR=$(mktemp -d)
  GIT_INDEX_FILE=$GIT_DIR/index
  git init --quiet
  git ls-files -z --others --exclude-standard | git update-index --add --info-only -z --stdin
  git ls-files --stage
  rustc --version
  [ -z "$RUN_BINARY" ] || sha256sum <"$RUN_BINARY"
  printenv | grep -E '^(PYTEST_ADDOPTS|PROPTEST_\w+|\w+_SEED|ROSTER_ABUSE_S|RUSTFLAGS)=' | sort || true
  rm -rf "$GIT_DIR"
}

# hash_inputs [REGEX]: reads the output of `list_inputs`, and prints its hash without the paths that match.
hash_inputs() {
  IGNORED=${1:-} awk -F '\t' 'ENVIRON["IGNORED"] == "" || $2 !~ ENVIRON["IGNORED"]' | sha256sum | cut -c 1-16
}

# start_run [BINARY]
start_run() {
  local inputs name
  RUN_BINARY=${1:-}
  inputs=$(list_inputs)
  RUN_DIRECTORY=$ROSTER_CACHE/test-runs/$(hash_inputs <<<"$inputs")
  mkdir -p "$RUN_DIRECTORY"
  touch "$RUN_DIRECTORY"
  for name in "${STAGES[@]}"; do
    STAGE_HASH[$name]=$(hash_inputs "${STAGE_IGNORES[$name]:-}" <<<"$inputs")
    touch --no-create "$ROSTER_CACHE/test-runs/${STAGE_HASH[$name]}"
  done
  find "$ROSTER_CACHE/test-runs" -mindepth 1 -maxdepth 1 -mtime "+$RUN_KEPT_DAYS" -exec rm -rf {} +
  say "logs and times: $RUN_DIRECTORY"
}

# failed_or_skipped_tests LOG: prints the lines of a stage's output that name such tests.
failed_or_skipped_tests() {
  sed 's/\x1b\[[0-9;]*m//g; s/^ *//' "$1" | grep -aE '\b(FAIL|FAILED|SKIP|SKIPPED)\b|^(TIMEOUT |ERROR |SIG[A-Z]+ \[)' |
    grep -avE '^(<==|test )' | cut -c 1-300 | awk '!seen[$0]++'
}

# record_of STAGE: prints the common start of the paths of a stage's files: .log, .time, .exit, and .valid if the stage
# may be resumed.
record_of() { echo "$ROSTER_CACHE/test-runs/${STAGE_HASH[$1]}/$RUN_BUILD/$1"; }

# prepare_record STAGE: if the stage ignores files, it has another directory than the run, which then links to its log.
prepare_record() {
  local record
  record=$(record_of "$1")
  mkdir -p "${record%/*}" "$RUN_DIRECTORY/$RUN_BUILD"
  [ "${record%/*}" = "$RUN_DIRECTORY/$RUN_BUILD" ] || ln -sf "$record".{log,time} "$RUN_DIRECTORY/$RUN_BUILD"
}

has_skips() { failed_or_skipped_tests "$1.log" | grep -E '\bSKIP(PED)?\b' >/dev/null; }

# verdict RECORD: prints passed, FAILED or SKIPPED.
verdict() {
  case $(cat "$1.exit" 2>/dev/null):$RUN_IS_STRICT in
    0:no) echo passed ;;
    0:yes) if has_skips "$1" || [ ! -e "$1.valid" ]; then echo FAILED; else echo passed; fi ;;
    "$STAGE_SKIPPED":no) echo SKIPPED ;;
    *) echo FAILED ;;
  esac
}

# record_stage NAME: runs a stage. If others run beside it, its output appears when it has ended.
record_stage() {
  local STAGE_RECORD TIMEFORMAT='%0R %0U %0S' result=0
  STAGE_RECORD=$(record_of "$1")
  { time "stage_${1//-/_}" 2>&1; } 2>"$STAGE_RECORD.time" |
    if [ "$RUN_IS_PARALLEL" = yes ]; then cat >"$STAGE_RECORD.log"; else tee "$STAGE_RECORD.log"; fi || result=$?
  [ "$RUN_IS_PARALLEL" = no ] || flock "$RUN_DIRECTORY" cat "$STAGE_RECORD.log"
  echo "$result" >"$STAGE_RECORD.exit"
  # After an edit during the run, it is unknown what was tested.
  [ "$(list_inputs | hash_inputs "${STAGE_IGNORES[$1]:-}")" != "${STAGE_HASH[$1]}" ] || touch "$STAGE_RECORD.valid"
  return "$result"
}

# run_lane LANE STAGE…: runs those of the stages that belong to the lane.
run_lane() {
  local lane=$1 pid=$BASHPID name
  shift
  [ "$lane" != idle ] || renice -n 19 -p "$pid" >/dev/null
  for name in "$@"; do
    [ "${STAGE_LANE[$name]}" != "$lane" ] || stage "$name" "about ${STAGE_MINUTES[$name]} min" record_stage "$name" || true
  done
}

# can_resume STAGE
can_resume() {
  local record still_holds=still_holds_${1//-/_}
  record=$(record_of "$1")
  [ -e "$record.valid" ] && [ "$(verdict "$record")" = passed ] && ! has_skips "$record" &&
    { ! declare -F "$still_holds" >/dev/null || "$still_holds" &>/dev/null; }
}

# run_stages BUILD STAGE…: runs the stages with ROSTER_BIN, and adds them to the summary.
run_stages() {
  local RUN_BUILD=$1 RUN_IS_PARALLEL=no start_s=$SECONDS due=() name lane
  local -A lanes=() notes=()
  shift
  [ $# -gt 0 ] || return 0
  for name in "$@"; do
    prepare_record "$name"
    if [ "$RUN_RESUMES" = yes ] && can_resume "$name"; then
      notes[$name]=", in an earlier run"
    else
      rm -f "$(record_of "$name")".*
      due+=("$name")
      [ "${STAGE_LANE[$name]}" = alone ] || lanes[${STAGE_LANE[$name]}]=yes
    fi
  done

  [ ${#lanes[@]} -le 1 ] || RUN_IS_PARALLEL=yes
  for lane in "${!lanes[@]}"; do start_job run_lane "$lane" "${due[@]}"; done
  wait_for_jobs
  RUN_IS_PARALLEL=no
  start_job run_lane alone "${due[@]}"
  wait_for_jobs

  RUN_SUMMARY+=("With ${RUN_BINARY:-the $RUN_BUILD build}, in $(format_duration $((SECONDS - start_s))):")
  for name in "$@"; do summarize "$name" "${notes[$name]:-}"; done
}

# summarize STAGE NOTE
summarize() {
  local record wall_s=0 user_s=0 system_s=0 result
  record=$(record_of "$1")
  result=$(verdict "$record")
  RUN_COUNTS[$result]=$((RUN_COUNTS[$result] + 1))
  read -r wall_s user_s system_s <"$record.time" || true
  RUN_SUMMARY+=("$(printf '  %-8s %-20s %-12s CPU %s%s' "$result" "$1" "$(format_duration $((wall_s)))" \
    "$(format_duration $((user_s + system_s)))" "$2")")
  [ -e "$record.valid" ] || RUN_SUMMARY+=("      the files changed during the run")
  mapfile -t -O ${#RUN_SUMMARY[@]} RUN_SUMMARY < <(failed_or_skipped_tests "$record.log" | sed 's/^/      /')
}

# Fails if a stage has failed.
print_summary() {
  printf '\n%sscripts/test took %s%s\n' "$SAY_BOLD" "$(format_duration "$SECONDS")" "$SAY_END"
  printf '%s\n' "${RUN_SUMMARY[@]}" "logs and times: $RUN_DIRECTORY"
  # Print a machine-readable summary as the last line.
  printf 'stages: %d passed, %d failed, %d skipped\n' "${RUN_COUNTS[passed]}" "${RUN_COUNTS[FAILED]}" "${RUN_COUNTS[SKIPPED]}"
  [ "${RUN_COUNTS[FAILED]}" -eq 0 ]
}
